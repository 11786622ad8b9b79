"""Updates that hold one repeated value, so that a round's result can be read as a number."""

import numpy as np
import safetensors.numpy
from support.round_kit import PREFIX, make_round, output_tensors, run, spec

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding.formats.metadata.content import CONTENT


def weights(value, content=None, metadata=None, **tensors):
    """Serialize ``tensors``, or else a tensor ``w`` filled with ``value``."""
    marks = {"num_examples": "1", **({CONTENT: content} if content else {}), **(metadata or {})}
    return safetensors.numpy.save(tensors or {"w": np.full(2, value, "f4")}, marks)


def put(bucket, files):
    for name, body in files.items():
        bucket.put(PREFIX + name, body)


def collect(bucket, **changes):
    return Collector.of(bucket, spec(**changes)).collect()


def aggregate(bucket, platform, **changes):
    """Run a round, and return the first value of the output's ``w``."""
    run(make_round(bucket, wait=False, spec=spec(**changes)), platform)
    return output_tensors(bucket)["w"][0]


def accepted(collected):
    return [one.update.key.removeprefix(PREFIX) for one in collected.accepted]


def reasons(collected):
    return {one.key.removeprefix(PREFIX): one.reason for one in collected.rejected}


def warned(collected):
    return {warning.code: warning.message for warning in collected.warnings}
