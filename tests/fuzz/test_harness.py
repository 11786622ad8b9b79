"""Run the fuzz targets, seeds and mutators without atheris, so that they stay usable."""

import contextlib
import json
from dataclasses import replace

import pytest
from fuzz import line_coverage, run
from fuzz.mutators import Mutator
from fuzz.targets import ROOT, TARGETS, Parser

from gradsharding.errors import ResourceError

each_target = pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)


def mutants(target, count):
    """Yield a fixed sequence of mutated seeds."""
    seeds = list(target.seeds())
    mutator = Mutator(target.words(), seeds, lambda data: data[:-1])
    for _ in range(count):
        yield mutator.mutate(target.mutate, mutator.random.choice(seeds))


@each_target
def test_every_parser_accepts_a_seed(target):
    accepted = {parser for seed in target.seeds() for parser in target.run(seed)}
    assert accepted == set(target.parsers)


@each_target
def test_sources_exist(target):
    assert [pattern for pattern in target.sources if not any(ROOT.glob(pattern))] == []


@each_target
@pytest.mark.soak
def test_mutants_reach_more_lines_than_seeds(target):
    by_seeds, _ = line_coverage.measure(target, list(target.seeds()))
    by_mutants, _ = line_coverage.measure(target, list(mutants(target, 100)))
    assert by_mutants - by_seeds


@each_target
def test_mutants_give_results_and_typed_errors(target):
    accepted = [target.parsers[0] in target.run(data) for data in mutants(target, 300)]
    assert any(accepted)
    assert not all(accepted)


def test_untyped_error_is_a_finding():
    def parse(data):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(data)["round"] + 1

    target = replace(TARGETS["pointer"], parsers=[Parser(parse)])
    with pytest.raises((KeyError, TypeError)):
        list(map(target.run, mutants(target, 300)))


def test_typed_error_from_invariant_is_a_finding():
    def check(result, data):
        raise ResourceError("the round trip failed")

    with pytest.raises(ResourceError, match="round trip"):
        replace(TARGETS["pointer"], parsers=[Parser(len, check)]).run(b"")


def test_prepare_replaces_earlier_findings(tmp_path):
    (tmp_path / "findings").mkdir()
    (tmp_path / "findings/crash").touch()
    count = run.prepare(TARGETS["urls"], tmp_path)
    corpus = [file.read_bytes() for file in (tmp_path / "corpus").iterdir()]
    assert (set(corpus), len(corpus)) == (set(TARGETS["urls"].seeds()), count)
    assert list((tmp_path / "findings").iterdir()) == []
    assert r'"\x70\x75\x74"' in (tmp_path / "dictionary").read_text().split()  # put


def test_replay_needs_no_atheris(tmp_path):
    (tmp_path / "input").write_bytes(b"{}")
    assert run.main(["pointer", "--replay", str(tmp_path / "input")]) == 0


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["gguf"], "'gguf'"),
        (["--seconds", "0"], "--seconds"),
        (["--replay", __file__], "one target"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, named, capsys):
    with pytest.raises(SystemExit) as raised:
        run.main(arguments)
    assert raised.value.code == 2
    assert named in capsys.readouterr().err.splitlines()[-1]
