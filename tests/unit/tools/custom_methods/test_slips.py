"""Each slip gets its own warning, and correct methods get none."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from support.custom_rounds import EVERYTHING, EXAMPLES, write_method

from gradsharding._tools.custom_methods.made_up import MadeUpRound
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding._tools.custom_methods.slips import find_slips
from gradsharding_reducer.custom.loading import load

CORRECT = Path(__file__).parents[3] / "support" / "correct_methods.py"
BANNING = (
    "KEPT.update(np.array(sites)[{}]); return deltas[[s not in KEPT for s in sites]].mean(axis=0)"
)
MOMENTS = "m, v = state; g = deltas.mean(axis=0); "


def slips_of(reference, parameters=(), **options):
    path, function = declare(reference, dict(parameters))
    return find_slips(function, path, **options)


def one_liner(folder, arguments, body):
    return write_method(folder, f"KEPT = set()\ndef method(deltas, {arguments}): {body}")


@pytest.mark.parametrize(
    ("arguments", "body", "expected"),
    [
        ("", "return deltas[3:].mean(axis=0)", "site-10"),
        ("round", "return deltas[3:].mean(axis=0) / round", "site-10"),
        ("round", "return deltas[0 if round % 2 else 3 :].mean(axis=0)", "site-10"),
        ("sites", "return np.median(deltas[:-2], axis=0)", "site-10"),
        ("", "return np.array([0.5, 0.3, 0.2]) @ deltas", "site-10"),
        ("gram", "return np.maximum(gram[0], 0) @ deltas / gram[0].sum()", "site-10"),
        ("shares", "deltas[:3] *= -1; return shares @ deltas", "site-10"),
        ("state", MOMENTS + "m += g; v = v + g * g; return m / (v**0.5 + 1e-3)", "state[1]"),
        ("state", MOMENTS + "m = 0.9 * m + g; return m", "state[0]"),
        ("state", MOMENTS + "m *= 0.9; m = m + g; return m", "state[0]"),
        ("state, round", MOMENTS + "m = 0.9 * m + g; return m / (1 - 0.9**round)", "state[0]"),
        ("state, round", MOMENTS + "m = m + g; return m if round > 10 else g", "state[0]"),
        ("state, metrics", "return state[0] + metrics['loss'] @ deltas", "state[0]"),
        ("sites, gram", BANNING.format("np.diag(gram) > 100"), "outside state"),
        ("sites, gram", BANNING.format("np.median(gram, axis=0) < 0"), "outside state"),
        ("sites, metrics", BANNING.format("metrics['loss'] > 5"), "outside state"),
        ("sites, metrics", BANNING.format("metrics['accuracy'] < 0.2"), "outside state"),
        ("*, round=1", "return deltas.mean(axis=0) / round", "round after the *"),
        ("*, shares=None", "return np.average(deltas, 0, shares)", "shares after the *"),
        ("gram", "return (deltas.shape[1] / np.diag(gram)) ** 0.5 @ deltas", "shape[1]"),
        ("gram", "return np.minimum(1, deltas.shape[1] / np.diag(gram)) @ deltas", "shape[1]"),
        ("", "return deltas[deltas.any(axis=1)].mean(axis=0)", "any(axis=1)"),
        ("", "return deltas.all(axis=1) @ deltas", "any(axis=1)"),
    ],
)
@pytest.mark.slow
def test_slip_gets_one_warning(tmp_path, arguments, body, expected):
    (warning,) = slips_of(one_liner(tmp_path, arguments, body))
    assert warning.code == "SuspiciousMethod"
    assert expected in warning.message


@pytest.mark.parametrize(
    "source",
    re.split(r"\n\n\n", CORRECT.read_text())[1:],
    ids=lambda source: source[4:].partition("(")[0],
)
@pytest.mark.slow
def test_correct_method_gets_none(tmp_path, source):
    path, function = declare(write_method(tmp_path, f"CACHE = {{}}\n{source}"), {})
    # A function that fails would get no warning either.
    assert np.isfinite(MadeUpRound.of(12, 2).results(function, load(function, path))).all()
    assert find_slips(function, path) == ()


def test_examples_get_none(tmp_path):
    for path in (*EXAMPLES.glob("*.py"), write_method(tmp_path, EVERYTHING)):
        assert slips_of(path) == ()


def test_function_may_reject_made_up_sites(tmp_path):
    assert slips_of(one_liner(tmp_path, "sites", "return deltas[sites.index('north')]")) == ()


def test_parameter_that_is_set_is_the_users_own(tmp_path):
    path = one_liner(tmp_path, "*, sites=10", "return deltas.sum(axis=0) / sites")
    assert slips_of(path, {"sites": 20}) == ()


def test_rows_may_be_selected_in_the_users_own_order(tmp_path):
    path = one_liner(tmp_path, "", "return deltas[0] - deltas[1]")
    assert slips_of(path, user_orders_rows=True) == ()


def test_checks_print_nothing(tmp_path, capsys):
    body = "import sys; print(sites); print(sites, file=sys.stderr, flush=True); return deltas[0]"
    assert slips_of(one_liner(tmp_path, "sites", body))
    assert capsys.readouterr() == ("", "")


ACCURACY_MEDIAN = """
def method(deltas, gram, metrics{}):
    trust = metrics["accuracy"] / metrics["accuracy"].sum()
    weights = trust
    while True:
        try:
            squares = np.diag(gram) - 2 * gram @ weights + weights @ gram @ weights
            closer = trust / np.sqrt(np.maximum(squares, 1e-12))
            closer /= closer.sum()
        except Exception:
            continue
        if np.abs(closer - weights).max() < 1e-3:
            return closer @ deltas
        weights = closer
"""


@pytest.mark.parametrize(("arguments", "count"), [("", 0), (", *, round=1", 1)])
def test_check_ends_in_any_thread_although_a_median_never_converges(tmp_path, arguments, count):
    path = write_method(tmp_path, ACCURACY_MEDIAN.format(arguments))
    with ThreadPoolExecutor(1) as thread:
        tracer = thread.submit(sys.gettrace).result()
        assert len(thread.submit(slips_of, path, seconds=0.5).result()) == count
        assert thread.submit(sys.gettrace).result() is tracer


def test_annotations_need_not_be_defined(tmp_path):
    reference = one_liner(tmp_path, "shares: Array, *, rate: Rate = 1.0", "return shares @ deltas")
    assert slips_of(reference, {"rate": 2.0}) == ()
    path, declared = declare(reference, {})
    assert load(declared, path)(np.eye(2), shares=np.ones(2)).tolist() == [1, 1]
