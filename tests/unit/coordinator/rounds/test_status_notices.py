"""The codes of status notices, and what the coordinator makes of them."""

from math import inf
from types import SimpleNamespace

import pytest
from support.member_series import with_members
from support.memory_store import MemoryStore

from gradsharding._coordinator.members.grants import Grant, member_grant
from gradsharding._coordinator.rounds.checks.silence import Silence
from gradsharding._coordinator.rounds.reading.status_notices import (
    describe_notices,
    ended_warnings,
    warning_delay,
)
from gradsharding._coordinator.series.starts import _check_not_rebased
from gradsharding._shared.documents.status_notice import SiteState, StatusNotice, status_key
from gradsharding.api.pointer import SeriesState
from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError

TIME = "1970-01-01T00:01:40Z"
SECONDS = 100


def test_sizes_are_a_stored_format():
    assert {str(state): len(state.body) for state in SiteState} == {
        "started": 64,
        "uploading": 65,
        "stopped": 66,
        "failed": 67,
        "out of memory": 68,
        "killed": 69,
        "disk full": 70,
        "invalid update": 71,
        "restarted after a kill": 72,
    }


@pytest.mark.parametrize(
    ("state", "round_started", "now", "warns"),
    [
        (SiteState.STARTED, 0, 1000, False),
        (SiteState.UPLOADING, 0, 1000, False),
        (SiteState.FAILED, SECONDS + 0.5, SECONDS + 1, True),
        (SiteState.STOPPED, 0, SECONDS + 29, False),
        (SiteState.STOPPED, 0, SECONDS + 30, True),
        (SiteState.STOPPED, 500, 529, False),
        (SiteState.STOPPED, 500, 530, True),
        (SiteState.FAILED, 500, 529, False),
        (SiteState.FAILED, 500, 530, True),
    ],
)
def test_site_that_may_be_back_causes_no_warning_yet(state, round_started, now, warns):
    warnings = ended_warnings({"north": StatusNotice(state, TIME)}, round_started, now)
    assert [warning.code for warning in warnings] == ["SiteEnded"] * warns


def test_round_looks_again_when_a_warning_is_due():
    states = (SiteState.STARTED, SiteState.STOPPED, SiteState.FAILED)
    notices = {state.name: StatusNotice(state, TIME) for state in states}
    assert warning_delay(notices, 0, SECONDS + 10) == 20
    assert warning_delay(notices, 0, SECONDS + 30) == inf


def test_failure_is_not_lost_among_a_thousand_members():
    notices = {f"site-{index}": StatusNotice(SiteState.STARTED, TIME) for index in range(1000)}
    text = describe_notices(notices | {"north": StatusNotice(SiteState.KILLED, TIME)})
    assert text.startswith("killed (north), started (site-0, ")
    assert len(text) < 100


@pytest.mark.parametrize(("ended", "has_route"), [((), True), (("a",), True), (("a", "b"), False)])
def test_route_is_suspected_only_if_a_site_has_not_reported_its_end(ended, has_route):
    message = Silence(("a", "b"), ended=ended).blocker("progress", 1).message
    assert ("route" in message) == has_route
    assert ("exited earlier" in message) == has_route


@pytest.mark.parametrize(
    ("state", "number", "rounds"),
    [
        (SeriesState.COLLECTING, 1, [1, 2]),
        (SeriesState.AGGREGATING, 1, [2]),
        (SeriesState.COLLECTING, 2, [2]),
        (SeriesState.AGGREGATING, 2, []),
        (SeriesState.FINISHED, 1, []),
        (SeriesState.FAILED, 1, []),
    ],
)
def test_site_can_report_to_the_next_round_that_would_miss_it(state, number, rounds):
    spec = parse_series(with_members(["north", "south"], rounds=2))
    pointer = SimpleNamespace(
        state=state,
        round=number,
        has_ended=state in (SeriesState.FINISHED, SeriesState.FAILED),
        samples=lambda _member: True,
        roster=None,
        evaluation=None,
    )
    grant = member_grant(spec, pointer, Grant(), "north", ())
    prefixes = [spec.updates_location(number)[1] for number in rounds]
    assert [location.key for location in grant.status] == [
        status_key(prefix, "north") for prefix in prefixes
    ]


def test_notice_is_no_update_from_before_a_repeated_round():
    spec = parse_series(with_members(["north", "south"]))
    _, prefix = spec.updates_location(3)
    record = SimpleNamespace(skipped=[2])
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put(status_key(prefix, "north"), SiteState.STARTED.body)
        _check_not_rebased(spec, bucket, 3, 2, record)
        bucket.put(f"{prefix}north.safetensors", b"an update")
        with pytest.raises(ResourceError, match=prefix):
            _check_not_rebased(spec, bucket, 3, 2, record)
