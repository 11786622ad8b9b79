"""Load a round from text, as the commands load it from a file."""

from gradsharding.api.series import load_resource
from gradsharding.api.spec import parse_round


def load_round(text, where):
    return load_resource(text, where, parse_round)
