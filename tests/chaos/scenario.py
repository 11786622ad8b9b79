"""Run the series under faults and check the result. run.py starts this inside its cluster."""

import os
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))

from chaos import checks, page, schedule
from chaos.administration import FIRST_USER, Administrator
from chaos.history import MANIFEST_SUFFIX, read_history
from chaos.injector import Injector
from chaos.leftovers import find_leftovers, wait_for_cleanup
from chaos.network import Network
from chaos.nodes import Nodes
from chaos.options import parse_options, repeating_arguments
from chaos.processes import Processes
from chaos.retrying import retry
from chaos.schedule import FUNCTION_TIMEOUT_SECONDS, Stage
from chaos.sites import build_series, sites_of
from e2e.kind.minio.users import Users
from harness.machine import machine
from minio.versioningconfig import ENABLED, VersioningConfig
from support.cluster import kubectl, pin_test_cluster
from support.e2e.federation import Store
from support.e2e.namespace import Namespace
from support.e2e.outages import Outages
from support.e2e.private_cluster import ClusterError, PrivateCluster
from support.e2e.release import Release
from support.e2e.s3_proxy import own_address
from support.e2e.training import POINTER, invite_members, model_key, upload_initial_model
from support.unpinned_series import begin_unpinned

from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.errors import StoreError

MODEL_MIB = 10.5
"""Just enough for three shards, because S3 needs 5 MiB in every part but the last."""
FUNCTION = {
    "shards": 3,
    "maxConcurrency": 3,
    "timeoutSeconds": FUNCTION_TIMEOUT_SECONDS,
    "backoffLimit": 10,
}
FUNCTION_CPU = "100m"
STALL_SECONDS = 600
BEGUN = time.monotonic()


class SeriesError(Exception):
    """The series failed or stalled."""


def log(message):
    print(f"[{time.monotonic() - BEGUN:6.1f} s] {message}", flush=True)


def read_position(bucket):
    """Return the series' (round, stage), or None once it has finished. Raises StoreError."""
    body = bucket.get(POINTER)
    if body is None:
        return 0, Stage.COLLECTING
    pointer = Pointer.from_json(body, POINTER)
    if pointer.state is SeriesState.FAILED:
        raise SeriesError(f"the series failed in round {pointer.round}")
    if pointer.has_ended:
        return None
    keys = [info.key for info in bucket.list(f"training/{pointer.round}/")]
    for suffix, stage in (
        (MANIFEST_SUFFIX, Stage.COMMITTED),
        ("/outcome.json", Stage.COMMITTING),
        ("/plan.json", Stage.REDUCING),
    ):
        if any(key.endswith(suffix) for key in keys):
            return pointer.round, stage
    if set(keys).issuperset(checks.update_keys(pointer.round)):
        return pointer.round, Stage.DELIVERED
    return pointer.round, Stage.COLLECTING


def follow_series(bucket, injector, clients):
    """Start each fault when the series reaches its stage; return when the series has finished."""
    position = (0, Stage.COLLECTING)
    progressed = time.monotonic()
    while True:
        with suppress(StoreError):
            found = read_position(bucket)
            if found is None:
                return
            if found[0] > position[0]:
                log(f"round {found[0]} started")
                progressed = time.monotonic()
            position = found
        injector.advance(position)
        if injector.errors:
            raise SeriesError(injector.errors[0])
        if clients.errors:
            raise SeriesError(f"a client failed: {clients.errors[0]!r}")
        if time.monotonic() - progressed > STALL_SECONDS:
            raise SeriesError(f"round {position[0]} did not finish within {STALL_SECONDS} s")
        time.sleep(0.15)


def train_under_faults(series, federation, invitations, injector):
    """Run the sites to the series' end; return how many store errors they saw. Raises SeriesError."""

    def before_upload(number, client):
        is_last = number == series["spec"]["rounds"]
        while client == 0 and injector.holds_round(number, is_last):
            time.sleep(0.2)

    with sites_of(series, federation, invitations, before_upload=before_upload) as clients:
        try:
            follow_series(federation.bucket, injector, clients)
        finally:
            injector.stop()
    return len(clients.store_errors)


def check_cleanup(bucket, options, restored_round=0):
    """Return the violations, and the number of late records whose sweep was not awaited."""
    # The operator sweeps only rounds that it knows, and a restore brings back none.
    forgotten = tuple(model_key(number) for number in range(1, restored_round))

    def is_excused(item):
        return item.is_late_record and (options.skip_sweep or item.key.startswith(forgotten))

    def find_all():
        return find_leftovers(bucket, options.rounds, options.secure)

    def find():
        return [item for item in find_all() if not is_excused(item)]

    violations = [item.message for item in wait_for_cleanup(find, log)]
    return violations, sum(map(is_excused, find_all()))


def require_upload_listing(bucket):
    """Prove that the store lists an open upload, so that an empty listing means something."""
    upload = bucket.create_upload(model_key(1))
    if bucket.list_uploads(model_key(1)) != [upload]:
        raise ClusterError("The cluster's store does not list open multipart uploads.")
    bucket.abort_upload(model_key(1), upload)


def last_manifests(history):
    """Return the current manifest of every round that has one."""
    return [
        versions[-1].document
        for key, versions in history.items()
        if key.endswith(MANIFEST_SUFFIX) and versions[-1].document
    ]


def print_diagnostics(namespace, release):
    for arguments in (
        ("get", "nodes,pods", "-A", "-o", "wide"),
        ("-n", namespace.name, "events", "--types=Warning"),
        ("-n", namespace.name, "get", "aggseries,agground", "-o", "wide"),
        ("-n", release.namespace, "logs", f"deployment/{release.name}", "--tail=100"),
    ):
        found = kubectl(*arguments, check=False)
        print(f"\n$ kubectl {' '.join(arguments)}\n{found.stdout}{found.stderr}")


def create_bucket():
    """Return a versioned bucket's ``Federation``, with the initial model."""
    keys = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    store = Store(os.environ["MINIO_ENDPOINT"], keys, os.environ["AWS_REGION"])
    federation = store.federation()
    store.minio.set_bucket_versioning(federation.name, VersioningConfig(ENABLED))
    require_upload_listing(federation.bucket)
    upload_initial_model(federation, MODEL_MIB)
    return federation


def create_injector(cluster, administrator, network, options, stack):
    processes = Processes(cluster)
    processes.require_servers()
    nodes = Nodes(cluster, processes)
    stack.callback(nodes.restore_all)
    actions = {
        schedule.KILL: processes.signal,
        schedule.PAUSE: processes.signal,
        schedule.FREEZE: nodes.freeze,
        schedule.LOSE: nodes.lose,
        schedule.DRAIN: nodes.drain,
        schedule.RESTORE: administrator.restore,
        schedule.ROTATE: administrator.rotate,
        schedule.CUT: network.cut,
        schedule.FILL: network.fill,
        schedule.NEARLY_FILL: network.fill,
    }
    faults = schedule.schedule(options.seed, options.rounds, options.faults_per_round)
    return Injector(faults, actions, log)


def check_run(federation, options, injector, store_errors, seconds):
    """Return the violations of a finished series. If there are none, report its result."""
    log("checking the bucket")
    minio = federation.store.minio
    retry(minio.bucket_exists, federation.name)  # the last fault may have killed MinIO
    hits = injector.hits
    violations = [*injector.errors, *checks.check_outputs(federation.bucket, options.rounds)]
    restored = [fault.round for fault in hits if fault.action == schedule.RESTORE]
    leftovers, late_records = check_cleanup(federation.bucket, options, max(restored, default=0))
    violations += leftovers
    history = read_history(minio, federation.name)
    for check in (checks.check_commits, checks.check_chain, checks.check_pointer):
        violations += check(history, options.rounds)
    manifests = last_manifests(history)
    if options.secure and not all(manifest.get("secure") for manifest in manifests):
        violations.append("a round was not masked")
    if options.faults_per_round and not hits:
        violations.append("no fault hit")
    if violations:
        return violations
    result = page.Result(
        arguments=repeating_arguments(options),
        machine=machine(),
        load=round(os.getloadavg()[2]),
        rounds=options.rounds,
        seconds=round(seconds),
        faults=page.count_faults(hits),
        events=page.count_events(hits, manifests, store_errors, late_records),
    )
    print(f"\n{page.describe([result])}\n{page.describe_counts(result)}")
    if options.publish:
        page.publish(result)
        log(f"wrote {page.PAGE}")
    return []


def run(cluster, options, stack):
    """Return the violations of one run. ``stack`` receives its cleanup."""
    pin_test_cluster()
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradsharding-chaos-"))
    federation = create_bucket()
    users = Users(federation, federation.store.keys)
    keys = users.issue(FIRST_USER)
    namespace = Namespace(None, keys, "chaos")
    host = own_address(federation.store.endpoint)
    outages = Outages(federation.store.address, host)
    stack.callback(outages.close)
    release = Release([namespace.name], [host])
    if options.cluster:  # the faults of a later run must not hit this one's processes
        stack.callback(retry, namespace.kubectl, "delete", "ksvc", "--all")
        stack.callback(retry, release.remove)
    release.install(functions={"cpuRequest": FUNCTION_CPU})
    log(f"installed {release.operator_image} for the bucket {federation.name}")

    series = build_series(federation, options.rounds, FUNCTION, options.secure)
    outages.route(series)
    # The invitations must depend on keys that a rotation revokes.
    os.environ.update(AWS_ACCESS_KEY_ID=keys[0], AWS_SECRET_ACCESS_KEY=keys[1])
    invitations = invite_members(series, folder)
    if left := find_leftovers(federation.bucket, rounds=0):  # inviting makes real uploads
        return [f"before the series started, {item.message}" for item in left]
    administrator = Administrator(namespace, release, federation.bucket, users, invitations, folder)
    injector = create_injector(cluster, administrator, Network(outages), options, stack)
    started = time.monotonic()
    begin_unpinned(federation.bucket, series)
    namespace.apply(series)
    try:
        store_errors = train_under_faults(series, federation, invitations, injector)
    except SeriesError as error:
        violations = [str(error)]
    else:
        seconds = time.monotonic() - started
        injector.join()
        administrator.finish_restores()
        violations = check_run(federation, options, injector, store_errors, seconds)
    if violations:
        log(violations[0])
        print_diagnostics(namespace, release)
    return violations


def main():
    try:
        with ExitStack() as stack:
            violations = run(PrivateCluster.current(), parse_options(), stack)
    except ClusterError as error:
        print(error, file=sys.stderr)
        return 2
    for violation in violations:
        print(f"FAILED: {violation}")
    if not violations:
        print("All checks passed.")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
