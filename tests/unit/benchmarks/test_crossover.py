"""The modelled crossover: what it is fitted to, what it counts, and what the page says."""

from dataclasses import replace

import pytest


@pytest.fixture
def trials():
    from side_by_side import RESULTS, Kept

    return Kept(RESULTS, anew=False).trials


def made(figures):
    """Cost trials whose bills are exactly those of the figures."""
    from crossover import SYSTEMS
    from experiments import COST, Trial

    for system in SYSTEMS:
        for work, memory_mib, read in (("a", 256, 10**9), ("b", 1769, 4 * 10**9)):
            row = Trial(COST, work, system, memory_mib, 0, False, calls=4, bytes_out=read)
            row = replace(row, bytes_in=read // (2 if system.startswith("lifl") else 5))
            seconds = figures.billed(4, read, row.bytes_in, memory_mib)
            yield replace(row, gb_seconds=seconds * memory_mib / 1024)


def test_figures_that_bills_were_made_of_are_found_again():
    from crossover import SYSTEMS, TREE, Fitted, fit

    true = Fitted(start=0.5, processor=2.0, moving=15.0)
    found = fit(list(made(true)))
    assert set(found) == set(SYSTEMS)
    assert found[TREE].start == pytest.approx(0.5, rel=1e-6)
    assert found[TREE].processor == pytest.approx(2.0, rel=1e-6)
    assert found[TREE].moving == pytest.approx(15.0, rel=1e-6)


def test_one_workload_is_too_little_to_fit_to(trials, tmp_path):
    from crossover import fit, section

    few = [t for t in trials if t.work.startswith("ResNet")]
    assert fit(few) is None
    assert section(few, tmp_path) is None


def test_the_model_is_near_everything_that_was_measured(trials):
    from bills import billed_seconds
    from crossover import SYSTEMS, fit, measured

    figures, rows = fit(trials), measured(trials)
    assert len(rows) == 2 * len(SYSTEMS) - 1, "with 4 clients LIFL is the tree"
    for row in rows:
        modelled = figures[row.system].billed(
            row.calls, row.bytes_out, row.bytes_in, row.memory_mib
        )
        # With ResNet-18 the full and the streamed tree are the same to the model, and their single
        # rounds took 8.1 and 6.0 GB-seconds: no figures are within 15 % of both.
        assert modelled == pytest.approx(billed_seconds(row), rel=0.25), (row.system, row.work)


def test_requests_and_memory_are_those_that_were_measured(trials):
    """At 43 MiB and 20 clients, where every system was counted; caps came in steps."""
    import layouts
    from crossover import measured, needs

    work = "ResNet-18, 43 MiB, N=20"
    for row in (t for t in measured(trials) if t.work == work):
        found = needs(row.system, layouts.resnet18().size)
        assert found.calls == row.calls, row.system
        assert found.memory_mib <= row.memory_mib, row.system
        assert found.read == pytest.approx(row.bytes_out, rel=0.01), row.system
        assert found.written == pytest.approx(row.bytes_in, rel=0.01), row.system
        if row.system in ("tree full", "tree streamed"):  # measured with our reader's requests
            assert (found.gets, found.puts) == (24, 5)
            continue
        # The longer a round of ours takes, the more often it looks what is there.
        allowed = 30 if row.system.startswith("ours") else 8
        assert abs(found.gets - row.gets) <= allowed, row.system
        assert abs(found.puts - row.puts) <= allowed, row.system


def test_the_crossing_is_where_the_costs_meet(trials):
    from crossover import MIB, OURS, TREE, crossing, fit, usd

    figures = fit(trials)
    size = crossing(TREE, OURS, figures, with_clients=False)
    assert usd(OURS, size * MIB, figures) < usd(TREE, size * MIB, figures)
    assert usd(OURS, (size - 1) * MIB, figures) >= usd(TREE, (size - 1) * MIB, figures)
    assert crossing(OURS, TREE, figures, with_clients=False) is None, "large trees are dear"


def test_the_section_has_every_size_and_every_residual(trials, tmp_path):
    from crossover import section

    text = section(trials, tmp_path)
    for size in (43, 85, 171, 256, 341, 512):
        assert f"\n| {size} | " in text
    assert text.count("MiB, N=") >= 11
    assert "ours is cheaper than the published tree from" in text
    assert (tmp_path / "crossover-n-20.png").stat().st_size > 10_000
