"""Invalid manifests, command lines and credentials."""

import json
import sys

from integration.cli.error_scenarios.harness import PREFIX, Scenario, rejected, round_with


def file_with(text):
    return lambda cli: cli.command("run", cli.write(text))


def command(*arguments):
    return lambda cli: cli.command(*arguments)


def missing_field(cli):
    document = cli.document()
    del document["spec"]["output"]
    return cli.command("run", cli.write(json.dumps(document)))


def series_with(prefix, *options):
    def run(cli):
        document = cli.document(updates_prefix=prefix, output_key="s/{round}.safetensors")
        document |= {
            "kind": "AggregationSeries",
            "spec": {"rounds": 2, "template": document["spec"]},
        }
        return cli.command("run", cli.write(json.dumps(document), "series.yaml"), *options)

    return run


def variable(name, value):
    def run(cli):
        cli.monkeypatch.setenv(name, value)
        return cli.run_round()

    return run


def no_credentials(cli):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        cli.monkeypatch.delenv(name)
    return cli.run_round()


def no_botocore(cli):
    cli.monkeypatch.setitem(sys.modules, "botocore", None)
    cli.write("[profile lab]\ncredential_process = true\n", "config")
    return cli.command("run", cli.round_file(), "--profile", "lab")


MANIFEST, USAGE, DENIED = (2, "InvalidManifest"), (2, "InvalidUsage"), (4, "StoreRefused")

# fmt: off
MANIFESTS = [
    Scenario("missing-file", command("run", "no-such.yaml"), *MANIFEST, "no-such.yaml"),
    Scenario("invalid-yaml", file_with("spec: ["), *MANIFEST, "line 1, column 8"),
    Scenario("wrong-kind", file_with("kind: Deployment\napiVersion: apps/v1\n"), *MANIFEST, "Deployment"),
    Scenario("unknown-field", round_with(updates_minCuont=3), *MANIFEST, "spec.updates.minCuont"),
    Scenario("missing-field", missing_field, *MANIFEST, "spec.output"),
    Scenario("wrong-type", round_with(updates_minCount="eight"), *MANIFEST, "spec.updates.minCount"),
    Scenario("unknown-method", round_with(aggregation_method="FedAverage"), *MANIFEST, "'FedAverage'"),
    Scenario("prefix-without-slash", round_with(updates_prefix="r/updates"), *MANIFEST, "'r/updates'"),
    Scenario("output-suffix", round_with(output_key="r/model.pt"), *MANIFEST, "'r/model.pt'"),
    Scenario("output-under-prefix", round_with(output_key=f"{PREFIX}m.safetensors"), *MANIFEST, "updates.prefix"),
    Scenario("invalid-endpoint", round_with(store_endpoint="minio:9000"), *MANIFEST, "spec.store.endpoint"),
    Scenario("suspended", round_with(suspend=True), *MANIFEST, "spec.suspend"),
    Scenario("series-prefix", series_with("s/7/u/"), *MANIFEST, "spec.template.updates.prefix"),
    Scenario("series-option", series_with("s/{round}/u/", "--no-wait"), *USAGE, "--no-wait"),
    Scenario("missing-argument", command("run"), *USAGE, "ROUND.yaml"),
    Scenario("unknown-option", command("run", "round.yaml", "--quick"), *USAGE, "--quick"),
    Scenario("invalid-location", command("download", "federation/model"), *USAGE, "federation/model"),
]

CREDENTIALS = [
    Scenario("no-credentials", no_credentials, *DENIED, "AWS_ACCESS_KEY_ID"),
    Scenario("unknown-profile", lambda cli: cli.command("run", cli.round_file(), "--profile", "lab"), *DENIED, "'lab'"),
    Scenario("no-botocore", no_botocore, *DENIED, "credential_process"),
    Scenario("missing-ca-bundle", variable("AWS_CA_BUNDLE", "missing.crt"), *DENIED, "missing.crt"),
    Scenario("wrong-access-key", variable("AWS_ACCESS_KEY_ID", "x" * 20), *DENIED, "InvalidAccessKeyId"),
    Scenario("wrong-secret-key", variable("AWS_SECRET_ACCESS_KEY", "x" * 20), *DENIED, "SignatureDoesNotMatch"),
    Scenario("expired-token", rejected("ExpiredToken", status=400), *DENIED, "ExpiredToken"),
    Scenario("clock-skew", rejected("RequestTimeTooSkewed"), *DENIED, "RequestTimeTooSkewed"),
]
# fmt: on
