"""The codes of status notices, and what the coordinator makes of them."""

from types import SimpleNamespace

import pytest
from support.member_series import with_members
from support.memory_store import MemoryStore

from gradsharding.api.series import parse_series
from gradsharding.documents.status_notice import SiteState, StatusNotice, status_key
from gradsharding.errors import ResourceError
from gradsharding.rounds.collection.silence import Silence
from gradsharding.rounds.collection.status_notices import describe_notices, ended_warnings
from gradsharding.series.starts import _check_not_rebased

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
    }


@pytest.mark.parametrize(
    ("state", "round_started", "warns"),
    [
        (SiteState.STARTED, SECONDS, False),
        (SiteState.UPLOADING, SECONDS, False),
        (SiteState.STOPPED, SECONDS + 0.5, True),
        (SiteState.STOPPED, SECONDS + 1, False),
        (SiteState.FAILED, SECONDS + 1, True),
    ],
)
def test_restart_between_rounds_is_no_warning(state, round_started, warns):
    warnings = ended_warnings({"north": StatusNotice(state, TIME)}, round_started)
    assert [warning.code for warning in warnings] == ["SiteEnded"] * warns


def test_failure_is_not_lost_among_a_thousand_members():
    notices = {f"site-{index}": StatusNotice(SiteState.STARTED, TIME) for index in range(1000)}
    text = describe_notices(notices | {"north": StatusNotice(SiteState.KILLED, TIME)})
    assert text.startswith("killed (north), started (site-0, ")
    assert len(text) < 100


@pytest.mark.parametrize(("ended", "has_route"), [((), True), (("a",), True), (("a", "b"), False)])
def test_route_is_suspected_only_if_a_site_has_not_reported_its_end(ended, has_route):
    message = Silence(("a", "b"), ended=ended).blocker("progress", 1).message
    assert ("route" in message) == has_route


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
