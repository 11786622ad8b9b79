"""Run one round of many small updates, and verify its output.

    python -m benchmarks many_clients                  # 10,000 updates of 256 KiB; minutes, and 3 GB of disk
    python -m benchmarks many_clients --clients 100    # seconds

The coordinator is a process of its own, so that its CPU time and memory exclude the reducer and the store.
The output is checked against the float64 mean, and bit for bit by `gradsharding verify`.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness import measured
from harness.arguments import parser_for, positive
from harness.backend import BASELINES, local_backend
from harness.commands import environment_for
from harness.layouts import Layout
from harness.specs import round_document
from harness.updates import TOLERANCE, Workload, download, safetensors_header
from suites.micro.recording import add_output_option, record, save

from gradsharding.api.aggregation import MAX_UPDATES

if TYPE_CHECKING:
    from harness.backend import LocalBackend

LAYOUT = Layout("small", (("weight", (255, 256)), ("bias", (256,))))
"""256 KiB, which is one part and therefore one shard."""

MEMORY_MIB = 256
OUTPUT = "out/many.safetensors"

_REDUCER_EXTRAS = 3
"""The reducer's requests that its record does not count: the header, the part and the record itself."""


def measure(backend: LocalBackend, clients: int, folder: Path) -> dict[str, Any]:
    """Upload the updates, run the round and verify it. Exits if the output is wrong."""
    work, server = Workload(LAYOUT, clients, "many"), backend.store.server
    _upload(backend, work)
    resource = round_document(
        work,
        store={"endpoint": server.endpoint, "region": server.region},
        bucket=backend.bucket_name,
        output={"key": OUTPUT},
        memory_mib=MEMORY_MIB,
        shards=None,
    )
    file, environment = folder / "round.json", environment_for(server)
    file.write_text(json.dumps(resource))
    before = backend.store.traffic(backend.bucket_name)
    command = [sys.executable, str(BASELINES / "coordinator.py")]
    coordinator = json.loads(measured.run(command, file.read_bytes(), environment).stdout)
    traffic = backend.store.traffic(backend.bucket_name).since(before)
    print(f"Aggregated in {coordinator['worked']:.1f} s", flush=True)

    error = work.error(download(backend.bucket(), [OUTPUT]))
    if coordinator["participants"] != clients or not error <= TOLERANCE["F32"]:
        raise SystemExit(
            f"The round used {coordinator['participants']} of {clients} updates, with an error of {error}."
        )
    verify = [sys.executable, "-m", "gradsharding", "verify", str(file)]
    verified = measured.run(verify, env=environment)
    (shard,) = coordinator["attempts"]
    reducer_requests = shard["gets"] + shard["retries"] + _REDUCER_EXTRAS
    return {
        "update_bytes": LAYOUT.size,
        "memory_mib": MEMORY_MIB,
        "seconds": coordinator["worked"],
        "verify_seconds": verified.wall_seconds,
        "error": error,
        "coordinator": {
            "cpu_seconds": coordinator["cpu_seconds"],
            "peak_bytes": coordinator["peak_bytes"],
            "requests": traffic.gets + traffic.puts - reducer_requests,
        },
        "reducer": {
            "cpu_seconds": coordinator["reducer_cpu_seconds"],
            "peak_bytes": shard["peak_rss_bytes"],
            "requests": reducer_requests,
        },
    }


def _upload(backend: LocalBackend, work: Workload) -> None:
    """Upload each update with one request, as a client does at this size."""
    bucket, keys, weights = backend.bucket(), work.update_keys(), work.weights
    models = [work.model(number).tobytes() for number in range(work.distinct)]

    def upload(client: int) -> None:
        header = safetensors_header(work.layout, weights[client])
        bucket.put(keys[client], header + models[client % work.distinct])

    started = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(upload, range(work.clients)))
    print(f"Uploaded {work.clients:,} updates in {time.monotonic() - started:.1f} s", flush=True)


def main() -> None:
    """Measure the round and save the result."""
    parser = parser_for(__doc__)
    parser.add_argument(
        "--clients",
        type=positive,
        default=MAX_UPDATES,
        metavar="N",
        help="number of updates (default and maximum: %(default)s)",
    )
    add_output_option(parser)
    options = parser.parse_args()
    if options.clients > MAX_UPDATES:
        parser.error(f"--clients must be at most {MAX_UPDATES}, got {options.clients}")
    with (
        tempfile.TemporaryDirectory(prefix="gradsharding-") as folder,
        local_backend(Path(folder)) as backend,
    ):
        results = measure(backend, options.clients, Path(folder))
    print(json.dumps(results, indent=2))
    run = record(results, clients=options.clients)
    save("many_clients", run, options.output, is_default=options.clients == MAX_UPDATES)
