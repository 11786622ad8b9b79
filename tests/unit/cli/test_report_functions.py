"""Trials of different functions are never averaged as seeds."""

import pytest

from gradsharding._tools.reports.report import RoundSummary, SeriesReport
from gradsharding._tools.reports.settings import SettingsPeriod
from gradsharding._tools.trials.fingerprints.taking import take_fingerprint
from gradsharding._tools.trials.fingerprints.versions import Version, add_version, read_versions
from gradsharding._tools.trials.folder import TrialFolder, TrialRecord
from gradsharding.cli.reports.comparing.functions import FunctionNames
from gradsharding.cli.reports.comparing.runs import Run
from gradsharding.cli.reports.comparing.seeds import group_by_seed
from gradsharding.cli.reports.comparing.tables import settings_table
from gradsharding.sdk import UsageError


def trainer(lr=0.1, repeat=0, data_seed=0):
    return lambda weights, _site: (weights * lr, repeat, data_seed)


@pytest.fixture
def trial(tmp_path):
    names = FunctionNames()

    def read(name, seed, *functions):
        """Each function starts in the next round."""
        folder = TrialFolder(tmp_path / name)
        with folder.claimed():
            folder.write_record(TrialRecord("http://127.0.0.1:9", [], 2, {"--seed": seed or None}))
        for number, function in enumerate(functions, 1):
            version = Version(number, {"train": take_fingerprint(function)})
            add_version(folder, read_versions(folder), version)
        rounds = tuple(RoundSummary(n, "Succeeded", "key", metrics={"loss": 1}) for n in (1, 2))
        report = SeriesReport("trial", "Finished", "bucket", 1, 2, rounds)
        settings = names.add_to((SettingsPeriod(1, {"seed": seed}),), folder, 2)
        return Run(name, report, settings)

    return read


def grouped(*runs):
    return ["".join(run.name for run in group.runs) for group in group_by_seed(runs)]


def test_other_constant_keeps_a_trial_apart(trial):
    runs = [trial("a", 0, trainer()), trial("b", 1, trainer(lr=0.2)), trial("c", 2, trainer())]
    assert grouped(*runs) == ["ac", "b"]
    assert ["function.train", "v1", "v2 (lr)", "v1"] in settings_table(runs, 40)


def test_captured_seed_does_not(trial):
    first = trial("a", 0, trainer(repeat=0, data_seed=100))
    second = trial("b", 1, trainer(repeat=1, data_seed=101))
    not_its_seed = trial("c", 2, trainer(repeat=7))
    assert grouped(first, second, not_its_seed) == ["ab", "c"]


def test_function_that_changed_midway_names_its_round(trial):
    runs = [trial("a", 0, trainer()), trial("b", 1, trainer(lr=0.2), trainer())]
    assert grouped(*runs) == ["a", "b"]
    assert ["function.train", "v1", "v2 (lr), v1 from round 2"] in settings_table(runs, 40)


def test_function_that_no_round_used_does_not_count(trial):
    unused = trial("b", 1, trainer(), trainer(), trainer(lr=0.2))
    assert grouped(trial("a", 0, trainer()), unused) == ["ab"]


def test_trials_without_a_fingerprint_group_only_with_each_other(trial):
    assert grouped(trial("a", 0), trial("b", 1, trainer()), trial("c", 2)) == ["ac", "b"]


@pytest.mark.parametrize("text", ["", "7", "[1]", '[{"from_round": 1, "functions": {"train": 1}}]'])
def test_damaged_record_is_named(tmp_path, text):
    folder = TrialFolder(tmp_path)
    with folder.claimed():
        folder.functions.write_text(text)
    with pytest.raises(UsageError, match=r"functions\.json"):
        read_versions(folder)
