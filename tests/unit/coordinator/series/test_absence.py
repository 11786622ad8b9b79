"""The warnings about members, and their coverage in the status of a series."""

import json

import pytest
from support.memory_store import MemoryStore
from support.series_kit import series

from gradsharding._coordinator.rounds.state.warnings import MAX_CHARACTERS
from gradsharding._coordinator.series.housekeeping.maintenance import Maintenance
from gradsharding._coordinator.series.progress import SeriesProgress
from gradsharding._coordinator.series.stepping.position import SeriesPosition
from gradsharding.api.members import MAX_MEMBERS
from gradsharding.api.series import parse_series
from gradsharding.errors.reason import Reason, WarningCode
from gradsharding.kube.series.status import project

NAMES = ("north", "south", "west")


@pytest.fixture
def bucket():
    with MemoryStore() as store:
        yield store.bucket("federation")


class History:
    """Writes the records of rounds, and maintains them in one process and in a new one."""

    def __init__(self, bucket, names=NAMES):
        self.bucket = bucket
        self.names = names
        self.progress = SeriesProgress(1, None, 0, ())
        self._running = self.restarted(names)

    def restarted(self, names):
        members = [{"name": one} for one in names]
        document = series(rounds=9, members=members, best={"metric": "loss", "mode": "Min"})
        del document["spec"]["template"]["updates"]["maxCount"]
        document["spec"]["template"]["updates"]["minCount"] = 2
        return Maintenance(parse_series(document), self.bucket, self.bucket)

    def end(self, delivered=NAMES[:2], *, failed=False, members=None):
        """End a round, and return its MemberUnused message or ""."""
        number, last = self.progress.current, self.progress.last_successful_round
        key = f"digits/{number}/model.safetensors"
        document = {
            "outcome": "Failed" if failed else "Succeeded",
            "members": members or self.names,
            "participants": [{"key": f"digits/{number}/updates/{n}.npy"} for n in delivered],
            "output": {"etag": "e"},
            "parts": [{"bytes": 1, "sha256": "0" * 64}],
            "metrics": {"loss": {"mean": 0.5, "count": len(delivered)}},
        }
        suffix = ".round/uid/1/outcome.json" if failed else ".manifest.json"
        self.bucket.put(key + suffix, json.dumps(document).encode())
        self.progress = SeriesProgress(number + 1, last if failed else number, 0, ())
        found = message(self._running.after(self.progress))
        assert found == message(self.restarted(self.names).after(self.progress))
        return found


def message(standing, code=WarningCode.MEMBER_UNUSED):
    return "".join(one.message for one in standing.warnings if one.code == code)


@pytest.mark.parametrize("failed", [False, True])
def test_member_is_reported_from_third_unused_round_until_it_is_used(bucket, failed):
    history = History(bucket)
    assert (history.end(), history.end(failed=failed)) == ("", "")
    warning = history.end()
    assert "west (absent)" in warning
    assert "north" not in warning
    assert history.end() == warning
    assert (history.end(NAMES), history.end(), history.end()) == ("", "", "")


def test_absent_members_come_first_when_every_round_failed(bucket):
    history = History(bucket)
    *_, warning = (history.end(["north"], failed=True) for _ in range(3))
    assert "south, west (absent); north (delivered" in warning


@pytest.mark.parametrize(("delivered", "is_advised"), [(NAMES[:2], True), (NAMES, False)])
def test_longer_deadline_is_advised_only_for_an_absent_member(bucket, delivered, is_advised):
    history = History(bucket)
    *_, warning = (history.end(delivered, failed=True) for _ in range(3))
    assert "north" in warning
    assert ("deadlineSeconds" in warning) is is_advised


def test_only_rounds_of_membership_count(bucket):
    history = History(bucket)
    assert (history.end(members=NAMES[:2]), history.end(), history.end()) == ("", "", "")
    assert "west" in history.end()
    assert message(history.restarted(NAMES[:2]).after(history.progress)) == ""


def test_warning_about_all_members_fits_into_status(bucket):
    history = History(bucket, [f"{i:063}" for i in range(MAX_MEMBERS)])
    *_, warning = (history.end((), failed=True) for _ in range(3))
    assert f"{MAX_MEMBERS - 8} more" in warning
    assert len(warning) <= MAX_CHARACTERS


@pytest.mark.parametrize("count", [0, 1, 2])
def test_too_few_members_are_reported_before_any_round(bucket, count):
    history = History(bucket, NAMES[:count])
    standing = history.restarted(history.names).after(history.progress)
    assert (f"lists {count}," in message(standing, WarningCode.TOO_FEW_MEMBERS)) == (count < 2)


def test_status_counts_members_behind_metrics_and_best(bucket):
    bucket.put("digits/0.safetensors", b"model")
    history = History(bucket)
    history.end()
    history.end(NAMES)
    standing = history.restarted(NAMES).after(history.progress)
    status = project({}, SeriesPosition(Reason.COLLECTING, "", standing=standing), 1, 0.0)
    assert status["memberCoverage"] == {"loss": {"count": 3, "members": 3}}
    assert status["best"]["memberCoverage"] == {"count": 2, "members": 3}
