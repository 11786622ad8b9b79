"""The HTTP requests in a row for which sites wait, on S3 and Lambda.

Each of them costs the store's latency. Unlike the counts on the memory store, these include the GET
that explains a failed HEAD, the probe of the store, and the function's configuration.
"""

import json
import time
from dataclasses import asdict
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import numpy as np
import pytest
import safetensors.numpy
from compatibility.replay_store import BUCKET, Handler, ReplayStore
from support.lambda_platform import CONFIGURATION, fake  # noqa: F401
from support.round_kit import AT_ONCE, PREFIX, Clock, make_round, manifest, run, spec
from support.stepped_series import model_key, update_key
from support.waves import Waves

from gradsharding._coordinator.planning.estimates.cost import ROUND_WAVES, VECTOR_WAVES
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._coordinator.rounds.wait_policy import SERIES
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.actions import OwnedRound
from gradsharding._coordinator.series.progress import RoundEnd
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.preflight import preflight
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import parse_series
from gradsharding.api.spec import cli_uid
from gradsharding_reducer.entrypoints.aws_lambda import handler

UPDATES = 20
SAMPLED_TENSORS = 4


class ObservedHandler(Handler):
    def serve(self):
        if "User-Agent" in self.headers:  # reducers send none
            self.server.before(self.kind())
        super().serve()

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815

    def kind(self):
        is_listing = "list-type" in parse_qs(urlsplit(self.path).query)
        return "LIST" if is_listing else self.command

    def send_header(self, keyword, value):
        # A failed HEAD then always needs a GET, as it does ten seconds after the last success.
        # So the counts are the worst case, and do not depend on the speed of this machine.
        if (self.command, keyword) != ("HEAD", "x-amz-request-id"):
            super().send_header(keyword, value)


class Cloud:
    """A store and a function on loopback."""

    def __init__(self, store, function):
        self.store = store
        store.RequestHandlerClass = ObservedHandler
        store.before = lambda _kind: None
        self.bucket = S3Bucket.connect(store.endpoint, BUCKET, "us-east-1", static("a", "b"), None)
        variables = {"GRADSHARDING_ALLOWED_ORIGINS": store.endpoint}
        configuration = json.dumps(CONFIGURATION | {"Environment": {"Variables": variables}})

        def configure(request):
            store.before("CONFIGURATION")
            request.send(200, configuration.encode(), {})

        def invoke(request):
            context = SimpleNamespace(get_remaining_time_in_millis=lambda: 900_000)
            request.send(200, json.dumps(handler(json.loads(request.body), context)).encode(), {})

        function.server.RequestHandlerClass.do_GET = configure
        function.response = invoke

    def upload(self, key, seed, **metadata):
        values = np.random.default_rng(0).standard_normal((128, 256), np.float32) + seed / 100
        tensors = {f"w{number}": values for number in range(SAMPLED_TENSORS)}
        self.store.put(key, safetensors.numpy.save(tensors, {"num_examples": "1", **metadata}))

    def round(self, wanted, **options):
        options |= {"tuning": DEFAULT, "check_store": preflight, "leaves_cleanup": True}
        return make_round(self.bucket, cli_uid(wanted), spec=wanted, **options)

    def finish(self, round_):
        assert run(round_, LambdaPlatform("reducer"), pauses=AT_ONCE).reason == "Succeeded"

    def expect(self, expected):
        """Hold requests until the expected waves have passed. No site waits for any later ones."""
        waves = Waves(expected)

        def hold(kind):
            if len(waves.seen) < len(waves.expected):
                waves(kind)

        self.store.before = hold
        return waves


@pytest.fixture
def cloud(fake, monkeypatch):  # noqa: F811
    with ReplayStore() as store:
        monkeypatch.setenv("GRADSHARDING_ALLOWED_ORIGINS", store.endpoint)
        yield Cloud(store, fake)


def single_round():
    return spec(updates_minCount=UPDATES, updates_maxCount=UPDATES, function_shards=1)


EACH_UPDATE = "GET " * UPDATES
SAMPLES = "GET " * SAMPLED_TENSORS
FROM_UPLOAD_TO_MANIFEST = """
    POST, PUT,
    LIST GET PUT, CONFIGURATION,
    LIST GET, PUT,
    GET, POST,
    HEAD GET GET, PUT PUT"""
"""The waves of a plain round, with one line per reconciliation."""


def test_round_from_its_last_update(cloud):
    for number in range(1, UPDATES):
        cloud.upload(f"{PREFIX}{number}.safetensors", number)
    round_ = cloud.round(single_round())
    assert round_.reconcile(Calls()).counts.accepted == UPDATES - 1
    cloud.upload(f"{PREFIX}0.safetensors", 0)
    waves = cloud.expect(f"LIST, GET, {SAMPLES}, LIST LIST GET, {FROM_UPLOAD_TO_MANIFEST}")
    assert round_.collection.peek()
    cloud.finish(round_)
    assert waves.seen == waves.expected
    assert len(waves.seen) == ROUND_WAVES == 14


def test_round_with_all_updates_stored(cloud):
    for number in range(UPDATES):
        cloud.upload(f"{PREFIX}{number}.safetensors", number)
    round_ = cloud.round(single_round())
    probes = "PUT " * 8
    samples = f"{EACH_UPDATE}," * SAMPLED_TENSORS
    waves = cloud.expect(
        f"GET LIST, HEAD, GET, LIST {probes}, {EACH_UPDATE} POST, {samples} {FROM_UPLOAD_TO_MANIFEST}"
    )
    round_.prepare_rerun()
    cloud.finish(round_)
    assert waves.seen == waves.expected
    assert len(waves.seen) == 19


class Series:
    """A series of two invited sites, which the test steps as ``run`` does."""

    def __init__(self, cloud, method, compression):
        template = manifest(aggregation_method=method, function_shards=1)["spec"]
        template["updates"]["prefix"] = "{round}/updates/"
        template["output"]["key"] = model_key("{round}")
        if compression is None:
            template["output"]["statePrefix"] = "{round}/state/"
        fields = {
            "rounds": 5,
            "compression": compression,
            "members": [{"name": "north"}, {"name": "south"}],
            "template": template,
            "initialModel": {"key": model_key(0)},
            "pointer": {"bucket": BUCKET, "key": "latest.json"},
        }
        self._cloud = cloud
        self._spec = parse_series(manifest() | {"kind": "AggregationSeries", "spec": fields})
        self._metadata = {"gradsharding.content": "Deltas"} if compression else {}
        cloud.upload(model_key(0), 0)
        buckets = (cloud.bucket,) * 3
        clock = Clock()  # it stands still, so that no upkeep becomes due
        clock.now = time.time()
        for member in self._spec.members:
            MemberServices(self._spec, *buckets, clock).invite(member.name, 3600, False)
        self._stepper = SeriesStepper(SeriesSession(self._spec, *buckets, clock), in_process=True)
        self._wanted = None

    @property
    def number(self):
        return Pointer.from_json(self._cloud.store.get("latest.json"), "pointer").round

    def step(self, end=None):
        """Step beside the current round, if any, which has stopped collecting."""
        owned = {}
        if self._wanted is not None:
            owned[self.number] = OwnedRound(
                self.number, cli_uid(self._wanted), 1, end, self._wanted
            )
        self._stepper.step(self._spec, owned, (-1, 1))

    def await_last_update(self):
        """Return the open round, which has the update of one site."""
        self.deliver("north")
        self._wanted = self._spec.round(self.number, self.number - 1 or None)
        round_ = self._cloud.round(self._wanted, timing=Timing().in_series(), **asdict(SERIES))
        assert round_.reconcile(Calls()).awaited == ("south",)
        return round_

    def deliver(self, name):
        self._cloud.upload(update_key(self.number, name), self.number, **self._metadata)

    def reach_second_round(self):
        self.step()
        round_ = self.await_last_update()
        self.deliver("south")
        self.step()
        self._cloud.finish(round_)
        self.step(RoundEnd.SUCCEEDED)
        assert self.number == 2


WITH_THREE_OUTPUTS = """
    POST POST POST, PUT,
    LIST GET PUT PUT PUT, CONFIGURATION,
    LIST GET, PUT,
    GET, GET GET, GET GET GET, POST,
    GET, HEAD GET, POST,
    GET, HEAD HEAD, POST,
    HEAD GET GET, HEAD HEAD, PUT PUT"""
"""FedAdam writes two state vectors beside the model, and Int8 a residual and a patch."""


@pytest.mark.parametrize(
    ("method", "compression", "checking", "opening", "counts"),
    [
        (
            "FedAdam",
            None,
            f"HEAD, LIST LIST GET HEAD HEAD HEAD, GET, {SAMPLES}, GET GET",
            "HEAD, LIST GET GET GET HEAD HEAD HEAD, GET GET, PUT PUT, HEAD HEAD HEAD",
            (ROUND_WAVES + 2 * VECTOR_WAVES, 8),
        ),
        (
            "FedAvg",
            "Int8",
            f"HEAD, LIST LIST GET HEAD HEAD, GET, {SAMPLES}, GET HEAD, GET",
            "HEAD, LIST GET GET GET HEAD HEAD, GET, PUT PUT, HEAD HEAD HEAD, HEAD HEAD",
            (25, 9),
        ),
    ],
    ids=["FedAdam", "Int8"],
)
def test_series_to_its_next_pointer(cloud, method, compression, checking, opening, counts):
    running = Series(cloud, method, compression)
    running.reach_second_round()
    round_ = running.await_last_update()
    running.deliver("south")
    running.step()
    to_manifest = cloud.expect(f"{checking}, {WITH_THREE_OUTPUTS}")
    assert round_.collection.peek()
    cloud.finish(round_)
    to_pointer = cloud.expect(f"{opening}, LIST LIST GET, PUT PUT PUT PUT, PUT")
    running.step(RoundEnd.SUCCEEDED)
    assert running.number == 3
    assert to_manifest.seen == to_manifest.expected
    assert to_pointer.seen == to_pointer.expected
    assert (len(to_manifest.seen), len(to_pointer.seen)) == counts
