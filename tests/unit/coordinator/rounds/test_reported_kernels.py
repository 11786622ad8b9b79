"""The kernels that ran, from a reducer's result to the report, in forms that older releases read."""

import json
from dataclasses import replace

import pytest

from gradsharding._coordinator.rounds.state.outcome import (
    Decision,
    Verdict,
    attempt_of,
    kernels_of,
    stored_attempts,
)
from gradsharding._shared.documents.manifest import Manifest
from gradsharding_reducer.task import ContractError, Outcome, ReduceResult

RESULT = ReduceResult("uid", 1, 0, "ab" * 32, Outcome.DONE, reducer="0.2.0")


def attempt(kernels):
    return attempt_of(replace(RESULT, kernels=kernels), 1, 1)


def test_result_names_kernels_without_a_new_field():
    native = replace(RESULT, kernels="neon")
    assert json.loads(native.to_json()) == json.loads(RESULT.to_json()) | {"reducer": "0.2.0+neon"}
    assert ReduceResult.from_json(native.to_json()) == native


def test_result_of_older_reducer_reports_numpy():
    stored = json.loads(RESULT.to_json()) | {"reducer": "0.1.0"}
    result = ReduceResult.from_json(json.dumps(stored))
    assert (result.reducer, result.kernels) == ("0.1.0", "numpy")


def test_outcome_keeps_kernels_outside_its_attempts():
    decision = Decision(Verdict.COMPLETE, 1, attempts=(attempt("avx2"), attempt("numpy")))
    stored = json.loads(decision.to_json({}))
    assert not any("kernels" in row for row in stored["attempts"])
    assert Decision.from_json(decision.to_json({})).attempts == decision.attempts
    assert kernels_of(stored_attempts(Manifest(stored))) == "avx2,numpy"


def test_outcome_rejects_kernels_that_do_not_match_its_attempts():
    stored = json.loads(Decision(Verdict.COMPLETE, 1, attempts=(attempt("avx2"),)).to_json({}))
    with pytest.raises(ContractError, match="attempt_kernels"):
        Decision.from_json(json.dumps(stored | {"attempt_kernels": []}).encode())


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        ([], None),
        ([{"outcome": "OutOfMemory", "kernels": ""}], None),
        ([{"outcome": "TimedOut", "kernels": ""}, {"outcome": "Done", "kernels": "neon"}], "neon"),
        ([{"outcome": "Done"}], "numpy"),
    ],
)
def test_summary_counts_only_attempts_with_a_result(attempts, expected):
    assert kernels_of(stored_attempts(Manifest({"attempts": attempts}))) == expected
