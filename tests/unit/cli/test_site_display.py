"""What ``join`` prints about its updates."""

import pytest

from gradsharding._site.federation.participation import RoundCounts
from gradsharding._site.joining.events import Totals, UpdateUploaded
from gradsharding.cli.commands.client.site_display import SiteDisplay


@pytest.mark.parametrize("is_evaluator", [False, True])
def test_only_a_trainer_is_told_how_many_rounds_used_its_update(capsys, is_evaluator):
    counts = RoundCounts("lab")
    counts.rounds = 12
    SiteDisplay()(Totals(100, 0, counts, is_evaluator))
    assert ("0 of 12 rounds" in capsys.readouterr().err) is not is_evaluator


@pytest.mark.parametrize("unconfirmed", [False, True])
def test_only_a_confirmed_update_is_called_uploaded(capsys, unconfirmed):
    SiteDisplay()(UpdateUploaded(1, 0, unconfirmed))
    assert ("uploaded" in capsys.readouterr().err) is not unconfirmed
