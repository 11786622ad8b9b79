"""The largest models by calculation, against every cap that was tried for real."""

import re


def test_whoever_finished_or_was_killed_is_where_the_table_says():
    from experiments import CEILING
    from held import models_held
    from kept import PAPER_RESULTS, RESULTS, Kept, runs
    from largest import largest

    large = [t for run in runs(PAPER_RESULTS) for t in run.trials if "ResNet" not in t.work]
    tried = 0
    for trial in [*Kept(RESULTS, anew=False).trials, *large]:
        if trial.experiment != CEILING:
            continue
        models = models_held(trial.system, int(trial.work.rpartition("=")[2]))
        if models:
            tried += 1
            mebibytes = int(re.search("([0-9]+) MiB", trial.work)[1])
            assert (mebibytes > largest(models, trial.memory_mib)) == trial.oom, trial
    assert tried > 30


def test_more_memory_takes_larger_models():
    from largest import largest_of_ours

    assert 100_000 < largest_of_ours(128) < largest_of_ours(256) < largest_of_ours(512)
