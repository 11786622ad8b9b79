"""Rounds that fail, are interrupted or do not verify."""

import numpy as np
import safetensors.numpy
from integration.cli.error_scenarios.harness import (
    OUTPUT,
    PREFIX,
    Scenario,
    round_with,
    valid_update,
)
from support.update_files import update


def updates(*bodies, suffix="safetensors", **changes):
    def run(cli):
        for number, body in enumerate(bodies):
            cli.put(f"{number}.{suffix}", body)
        return cli.run_round(**changes)

    return run


def finish(cli, **changes):
    cli.put_updates(2)
    assert cli.run_round(**changes) == 0


def output_taken(cli):
    cli.put_updates(2)
    cli.bucket.put(OUTPUT, b"other")
    return cli.run_round()


def late_update(cli):
    finish(cli)
    cli.put("9.safetensors", valid_update())
    return cli.run_round()


def state_lost(cli):
    cli.bucket.put("r/base.safetensors", UNWEIGHTED)
    aggregation = {"method": "FedAvgM", "base": {"key": "r/base.safetensors"}}
    changes = {"aggregation": aggregation, "output_statePrefix": "r/state/"}
    finish(cli, **changes)
    cli.bucket.delete(["r/state/momentum.safetensors"])
    return cli.run_round(**changes)


def reducers_fail(cli):
    cli.put_updates(2)
    cli.fail_reducers()
    return cli.run_round(function_backoffLimit=1)


def output_modified(cli):
    finish(cli)
    body = bytearray(cli.bucket.get(OUTPUT))
    body[-1] ^= 1
    cli.bucket.put(OUTPUT, bytes(body))
    return cli.command("verify", cli.round_file())


def report_unwritable(cli):
    assert cli.run_round() == 3
    return cli.command("report", cli.round_file(), "--html", "missing/report.html")


def interrupted(cli):
    """Interrupt the round while it collects, and again while it aggregates."""

    def rule(request):
        if "list-type" in request.path:
            cli.rules.clear()
            cli.interrupt()

    cli.put_updates(1)
    cli.rules.append(rule)
    assert cli.command("run", cli.round_file()) == 130
    cli.put_updates(2)
    cli.script = lambda _task, _number: cli.interrupt()
    return cli.run_round()


VALID, UNWEIGHTED = valid_update(), update(w=("F32", 4, [9]))
NAN = safetensors.numpy.save({"w": np.full(9, np.nan, np.float32)}, metadata={"num_examples": "7"})
QUORUM, EXISTS = (3, "QuorumNotMet"), (3, "OutputExists")

# fmt: off
ROUNDS = [
    Scenario("no-updates", round_with(), *QUORUM, PREFIX),
    Scenario("too-few-updates", updates(VALID, updates_minCount=3), *QUORUM, "at least 3"),
    Scenario("unsupported-format", updates(b"pickle", b"pickle", suffix="pt"), *QUORUM, ".pt"),
    Scenario("truncated-updates", updates(VALID[:-4], VALID[:-4]), *QUORUM, "truncated"),
    Scenario("unweighted-updates", updates(UNWEIGHTED, UNWEIGHTED), *QUORUM, "num_examples"),
    Scenario("nan-excluded", updates(VALID, NAN, aggregation_invalidUpdatePolicy="Exclude"), *QUORUM, f"{PREFIX}1.safetensors"),
    Scenario("nan-fails", updates(VALID, NAN, aggregation_invalidUpdatePolicy="Fail"), 3, "InvalidUpdate", f"{PREFIX}1.safetensors"),
    Scenario("two-layouts", updates(VALID, valid_update((3, 3))), 3, "LayoutsDisagree", "'w'"),
    Scenario("output-taken", output_taken, *EXISTS, OUTPUT),
    Scenario("late-update", late_update, *EXISTS, f"{PREFIX}9.safetensors"),
    Scenario("state-lost", state_lost, *EXISTS, "r/state/momentum.safetensors"),
    Scenario("reducers-fail", reducers_fail, 3, "FunctionFailed", "exit status 1"),
    Scenario("nothing-to-verify", lambda cli: cli.command("verify", cli.round_file()), 3, "NoManifest", OUTPUT),
    Scenario("output-modified", output_modified, 3, "Different", "'w' at [8]"),
    Scenario("report-unwritable", report_unwritable, 2, "InvalidUsage", "missing/report.html"),
    Scenario("round-interrupted", interrupted, 130, "Interrupted", "again"),
]
# fmt: on
