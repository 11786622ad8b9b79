"""``simulate(workers=0)`` calls the functions as a plain loop would."""

import os
import sys
import threading

import numpy as np
import pytest

from gradsharding.client import load
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server


def state_of_process():
    descriptors = [os.fstat(descriptor).st_ino for descriptor in (1, 2)]
    generator = np.random.get_state()[1].tolist()
    return dict(os.environ), descriptors, generator, list(sys.meta_path)


def test_functions_run_in_the_calling_thread_and_leave_it_as_found(tmp_path, capfd):
    lock = threading.Lock()
    threads = set()
    failures = [KeyError("no data")]

    def train(weights, site):
        with lock:
            threads.add(threading.current_thread())
        print("printed by", os.environ["GRADSHARDING_SITE"])
        if site.round == 2 and failures:
            raise failures.pop()
        return {"w": weights["w"] + site.index}, 1

    def run():
        initial = {"w": np.zeros(1)}
        options = {"sites": 3, "rounds": 2, "workers": 0, "resume": True}
        return simulate(initial, train=train, directory=tmp_path, **options)

    before = state_of_process()
    with pytest.raises(TrialFailed, match=r"train\(\) raised KeyError") as failure:
        run()
    trial = run()

    assert isinstance(failure.value.__cause__, KeyError)  # for a post-mortem
    assert load(trial.model)["w"].tolist() == [2]
    assert threads == {threading.current_thread()}
    assert state_of_process() == before
    output = capfd.readouterr()
    assert "printed by site-2" in output.out
    assert output.err == ""
