"""A series with members on the memory store, stepped through its session with a fake clock."""

import json
from dataclasses import replace

import safetensors.numpy
from support.inline_platform import InlinePlatform
from support.round_kit import Clock, make_round, manifest, run
from support.stepped_series import initial_tensors, model_key, update_key

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._coordinator.rounds.views import ANYONE, view_key
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._coordinator.series.stepping.position import finished
from gradsharding._coordinator.series.stepping.step import SeriesStepper
from gradsharding._shared.documents.invitation import parse_access
from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.api.series import parse_series
from gradsharding.formats.metadata.metrics import METRICS

COLLECTING, AGGREGATING, FINISHED, FAILED = SeriesState
POINTER, HOUR, BOTH = "latest.json", 3600, ("north", "south")


def series(members=BOTH, store=(), **changes):
    template = manifest(function_shards=1)["spec"]
    template["store"] |= dict(store)
    template["updates"] |= {"prefix": "{round}/updates/", "minCount": 1}
    template["output"] |= {"key": model_key("{round}"), "configFrom": "0/"}
    spec = {
        "rounds": 5,
        "onSilentMembers": "Fail",
        "members": [{"name": name} for name in members],
        "template": template,
        "initialModel": {"key": model_key(0)},
        "pointer": {"bucket": "federation", "key": POINTER},
    }
    return parse_series(manifest() | {"kind": "AggregationSeries", "spec": spec | changes})


def large(number, state=COLLECTING, **changes):
    """A pointer whose model needs multipart uploads."""
    model = Model("federation", model_key(0), "etag", 2 << 30)
    prefix = f"{number}/updates/"
    fields = ("test", state, number, 5, "federation", prefix, 1, None, None, "Weights", model)
    return replace(Pointer(*fields), **changes)


class World:
    def __init__(self, store):
        self.store, self.clock = store, Clock()
        store.now = self.clock
        self.reset()

    def reset(self):
        self.store.buckets.clear()
        self.bucket = self.store.bucket("federation")
        self.bucket.put(model_key(0), safetensors.numpy.save(initial_tensors()))
        self.bucket.put("0/config.json", b"{}")

    def keeper(self, members=BOTH):
        return AccessKeeper(series(members), (self.bucket,) * 3, tuple, self.clock)

    def session(self, spec):
        return SeriesSession(spec, self.bucket, self.bucket, self.bucket, self.clock)

    def invite(self, name, spec=None, replaces=False, lifetime=HOUR):
        access = MemberServices(spec or series(), *(self.bucket,) * 3, self.clock)
        return access.invite(name, lifetime, replaces).invitation

    def key(self, url):
        return self.store.claims(url)["key"]

    def read(self, invitation):
        body = self.store.content("federation").objects[self.key(invitation.url)].body
        return parse_access(body, "test")

    def reads(self, invitation):
        urls = self.read(invitation).urls
        for read in urls.reads:
            model = read.key.removesuffix(".manifest.json")
            views = {view_key(model, name) for name in (ANYONE, invitation.member)}
            assert self.key(read.url) in ({read.key} if model == read.key else views)
        return {one.key for one in urls.reads}

    def assert_uploads_are_those_of(self, *invitations):
        updates = [one for each in invitations for one in self.read(each).urls.updates]
        uploads = self.store.content("federation").uploads
        assert {name: one.key for name, one in uploads.items()} == {
            one.multipart.upload_id: one.key for one in updates
        }

    def step(self, session, *rounds):
        """Take a whole step, as ``run`` does."""
        stepper = SeriesStepper(session, in_process=True)
        return stepper.step(session.series, {one.number: one for one in rounds}, (-1, 1))

    def open(self, session):
        session.read_pointer()
        if (number := session.observe().current) is None:
            end = finished(session.series, session.progress, session.pointer.stored)
            session.publish(Announcement(FINISHED if end.ended else FAILED, end.number))
        else:
            session.publish(
                Announcement(COLLECTING, number, 9.0, 1, session.start_round(resume=True))
            )

    def commit(self, session, loss=1.0, has_update=True):
        number, spec = session.progress.current, session.start_round(resume=True)
        marks = {"num_examples": "1", METRICS: json.dumps({"loss": loss})}
        marks |= {"gradsharding.content": "Deltas"} if session.series.takes_marked_deltas else {}
        body = safetensors.numpy.save(initial_tensors(number), marks)
        if has_update:
            self.bucket.put(update_key(number, "north"), body)
        session.publish(Announcement(AGGREGATING, number))
        clock = Clock()
        spec = replace(spec, has_reserve=False)  # no step would widen its sample
        round_ = make_round(self.bucket, f"uid-{number}", clock, spec=spec, started=clock.now - 61)
        run(round_, InlinePlatform(self.bucket.origin), noise_secret=b"s" * 32)

    def record(self):
        requests = []
        self.store.before = lambda op, key: requests.append((op, key))
        return requests
