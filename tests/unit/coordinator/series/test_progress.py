"""Progress survives crashes: no round is missed or run twice."""

import random

import pytest
from support.series_kit import series

from gradsharding._coordinator.series.progress import RoundEnd, series_progress
from gradsharding.api.series import parse_series
from gradsharding.api.spec import cli_uid


class Stored:
    """The outcomes of rounds by uid, in place of a bucket."""

    def __init__(self):
        self.ends = {}
        self.runs = []

    def ended(self, spec):
        return self.ends.get(cli_uid(spec))


@pytest.mark.parametrize("policy", ["Stop", "Skip"])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 15))]
)
@pytest.mark.slow
def test_random_walk(policy, seed):
    """Two coordinators run a series and crash at random, and some rounds fail."""
    choose = random.Random(seed)
    parsed = parse_series(series(rounds=12, onRoundFailure=policy))
    stored = Stored()
    seen = [None, None]
    for _ in range(150):
        who = choose.randrange(2)
        if seen[who] is None or choose.random() < 0.2:  # start, or restart after a crash
            seen[who] = series_progress(parsed, stored.ended)
        now = seen[who]
        if now.current is None:
            seen[who] = None
            continue
        spec = parsed.round(now.current, now.last_successful_round)
        if stored.ended(spec) is not RoundEnd.SUCCEEDED and choose.random() < 0.7:
            end = RoundEnd.FAILED if choose.random() < 0.25 else RoundEnd.SUCCEEDED
            was = stored.ends.get(cli_uid(spec))
            if was is None or policy == "Stop":
                stored.ends[cli_uid(spec)] = end
                stored.runs.append((now.current, now.last_successful_round, end))
        seen[who] = None
    done = [number for number, _, end in stored.runs if end is RoundEnd.SUCCEEDED]
    assert len(done) == len(set(done)), "a round was run twice"
    last = series_progress(parsed, stored.ended)
    reached = (last.current or parsed.last_round + 1) - 1
    assert sorted([*done, *last.skipped]) == list(range(1, reached + 1))
    befores = [before for _, before, end in stored.runs if end is RoundEnd.SUCCEEDED]
    assert befores == [None, *done[:-1]], "each round starts from the last successful one"


def test_skipped_round_stays_skipped_under_stop_policy():
    skipping = parse_series(series(rounds=4, onRoundFailure="Skip"))
    stored = Stored()
    for number, before, end in (
        (1, None, RoundEnd.SUCCEEDED),
        (2, 1, RoundEnd.FAILED),
        (3, 1, RoundEnd.SUCCEEDED),
    ):
        stored.ends[cli_uid(skipping.round(number, before))] = end
    now = series_progress(parse_series(series(rounds=4, onRoundFailure="Stop")), stored.ended)
    assert (now.current, now.last_successful_round, now.skipped) == (4, 3, (2,))


def test_failed_round_without_base_stops_series():
    output = {"bucket": "federation", "key": "digits/{round}/model.safetensors"}
    template = {"aggregation": {"method": "FedAvg"}, "output": output}
    parsed = parse_series(series(rounds=3, initialModel=None, template=template))
    stored = Stored()
    for number, end in ((1, RoundEnd.SUCCEEDED), (2, RoundEnd.FAILED), (3, RoundEnd.SUCCEEDED)):
        stored.ends[cli_uid(parsed.round(number, None))] = end
    assert series_progress(parsed, stored.ended).current == 2


def test_round_starts_from_last_successful_output():
    parsed = parse_series(series(rounds=3))
    first, later = parsed.round(1, None), parsed.round(3, 1)
    assert first.aggregation.base.key == "digits/0.safetensors"
    assert first.aggregation.state is None
    assert later.aggregation.base.key == "digits/1/model.safetensors"
    assert later.aggregation.state.prefix == "digits/1/state/"
    assert later.name == "digits-3"
    assert later.updates.prefix == "digits/3/updates/"
