"""The demo end to end, scaled down, with a real store and real reducers."""

import json
import subprocess

import pytest

from gradsharding._tools.demo.attack import METHODS, NO_ATTACK
from gradsharding._tools.demo.averaging import RoundRun
from gradsharding._tools.demo.federation import Accuracies, FederatedRound, Setting
from gradsharding._tools.demo.large import LargeRound
from gradsharding.cli.demo_show import Demo, accuracy_table, folder
from gradsharding.cli.lifecycle import Interrupts
from gradsharding.errors import StoreRefused

TINY = Setting(rounds=2, clients=3, shape=(64, 32, 16, 10))


def servers_in(directory):
    """Command lines of processes that name this directory."""
    listed = subprocess.run(
        ["ps", "-eo", "args"], capture_output=True, text=True, check=True
    ).stdout
    return [line for line in listed.splitlines() if str(directory) in line]


@pytest.mark.soak  # `.ci/run --full` runs `gradsharding demo --quick`.
def test_demo_end_to_end(tmp_path, capsys):
    Demo(Interrupts(), as_json=True).run(TINY, LargeRound(2, 64, seed=1), tmp_path, 1)
    out, err = capsys.readouterr()
    result = json.loads(out)
    assert [each["number"] for each in result["rounds"]] == [1, 2]
    assert result["rounds"][0]["ran"]["shards"] == 1
    assert (result["large"]["shards"], result["large"]["bytes_read"]) == (4, 2 * 64 << 20)
    assert 0 < result["large"]["peak_bytes"] < 128 << 20
    assert "bits verified" in err
    assert max(map(len, err.splitlines())) <= 80 + len(str(tmp_path))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["accuracy.png", "attack.png"]
    assert list(result["attack"]) == [NO_ATTACK, *METHODS]
    assert all(len(values) == 1 for values in result["attack"].values())
    assert len(result["series"]) == 3
    assert 0.3 < result["series"][0] < result["series"][-1]
    assert servers_in(tmp_path) == []


def test_failure_removes_server_and_files(tmp_path):
    def fail(*_):
        raise RuntimeError("in the middle")

    with pytest.raises(RuntimeError, match="in the middle"):
        Demo(Interrupts(), as_json=False, run=fail).run(
            TINY, LargeRound(2, 64, seed=1), tmp_path, 1
        )
    assert list(tmp_path.iterdir()) == []
    assert servers_in(tmp_path) == []


def test_output_directory_without_space_is_rejected(tmp_path):
    with pytest.raises(StoreRefused, match=r"free.*--output"):
        folder(tmp_path / "new", 1 << 60)


def test_output_directory_that_is_a_file_is_rejected(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreRefused, match=r"File exists.*--output"):
        folder(tmp_path / "file", 0)


def test_table_of_many_rounds_shows_first_and_last():
    ran = RoundRun(1, 1, "none", 1, 1, 1.0)
    rounds = [FederatedRound(n, ran, 1.0, Accuracies(n / 100, 0.1, 0.9)) for n in range(1, 38)]
    for count in (1, 2, 10, 11, 37):
        header, _, federated, _ = accuracy_table(rounds[:count], "alone")
        numbers = header.removeprefix("accuracy in %, round").split()
        assert (numbers[0], numbers[-1], len(set(numbers))) == ("1", str(count), min(count, 10))
        assert federated.split()[-1] == f"{count:.1f}"
