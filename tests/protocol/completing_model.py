"""Model of `_coordinator/rounds/rules/complete.py`: state vectors one by one, then the model."""

from collections import Counter
from functools import partial

from protocol.choosing_model import SHARDS
from protocol.clauses import Clause
from protocol.plan_model import OUTPUT, plan_key, record_key
from protocol.store_model import Response, tag_of

UPLOADS_LOST = 2
PARTS_REJECTED = 2
MAX_UNCLEAR = 5
DOUBT = 3
"""Reconciliations that wait for the output after an ambiguous response."""


def send(request, *arguments):
    """One request, which is one step."""
    yield
    return request(*arguments)


class Completing:
    """Tracks ambiguous responses across reconciliations."""

    def __init__(self, operator):
        self.operator = operator
        self.world, self.store = operator.world, operator.store
        self.doubt = None
        self.rejected = Counter()
        self.unclear = Counter()
        self.replaces = False
        """Whether the last ``next_output`` has found another revision's vector under its key."""

    def complete(self, plan, records, fail):
        """Complete the next output with the recorded ETags. Rule 2 found no model."""
        operator, store = self.operator, self.store
        responses = operator.take_responses(plan)
        if self.doubt is not None:
            self.doubt += 1
            if self.doubt < DOUBT:
                return
            self.doubt = None
            key = yield from self.next_output(plan)
            if key is None:
                return
            if (yield from send(store.list_parts, plan["uploads"][key])) is None:
                looks = not operator.disables(Clause.GONE_UPLOAD_MAY_BE_COMPLETE)
                if looks and (yield from self.has_appeared(plan, key)):
                    return
                for upload in plan["uploads"].values():
                    yield from send(store.abort_upload, upload)
                if plan["uploads_lost"] >= UPLOADS_LOST:
                    yield from fail("UploadLost")
                else:
                    yield from operator.revise(plan, (), None, fail)
                return
            replaces = not operator.disables(Clause.FAILING_UPLOAD_IS_REPLACED)
            if replaces and self.unclear[plan["uploads"][key]] >= MAX_UNCLEAR:
                yield from self.abandon(plan["uploads"][key])
                return
        elif "UploadGone" in responses and len(records) < len(SHARDS):
            self.doubt = 0
            return
        if len(records) < len(SHARDS):
            yield from operator.call(plan, records, partial(self.stop_repairing, plan, fail))
            return
        free = not operator.disables(Clause.KEY_HAS_TO_BE_FREE)
        if free and not operator.is_reused and (yield from send(store.get, OUTPUT)) is not None:
            return
        if (yield from operator.foreign_state()):
            yield from fail("OutputExists")
            return
        key = yield from self.next_output(plan)
        if key is None:
            return
        looks = not operator.disables(Clause.PARTS_ARE_HELD_AGAINST_THE_STORE)
        is_first = len(plan["uploads"]) > 1 and key == next(iter(plan["uploads"]))
        if is_first and looks and (yield from self.wrong_shards(plan, records)):
            yield from self.discard_records(plan, records, key, fail)
            return
        etags = self.etags(records, key)
        yield
        response = self.world.complete(plan, key, etags, free and not self.replaces)
        if response is Response.COMPLETED:
            operator.keep_listing()
            operator.expects_output = key == OUTPUT
        elif response is Response.INVALID_PART:
            yield from self.discard_records(plan, records, key, fail)
        elif response is Response.CONFLICT:
            if not operator.disables(Clause.CONFLICT_REPLACES_UPLOAD):
                yield from self.abandon(plan["uploads"][key])
        elif response in (Response.NO_SUCH_UPLOAD, Response.UNCLEAR):
            self.unclear[plan["uploads"][key]] += 1
            self.doubt = 0

    def abandon(self, upload):
        """Abort an upload that cannot be completed, then wait for a concurrent Complete."""
        yield from send(self.store.abort_upload, upload)
        self.doubt = 0

    def stop_repairing(self, plan, fail, reason):
        """Give up the next output, because a shard that ran again is out of retries."""
        key = yield from self.next_output(plan)
        if key is not None:
            self.operator.tries = 0
            yield from self.give_up(plan, key, fail, reason)

    def give_up(self, plan, key, fail, reason):
        """Abandon an output whose parts cannot be repaired, or fail if no upload may be lost."""
        replaces = not self.operator.disables(Clause.REJECTED_UPLOAD_IS_REPLACED)
        if replaces and plan["uploads_lost"] < UPLOADS_LOST:
            self.world.happened.add("repair given up")
            yield from self.abandon(plan["uploads"][key])
        else:
            yield from fail(reason)

    @staticmethod
    def etags(records, key):
        """Return the recorded part ETags of an output."""
        return {
            shard: record["etags"][key]
            for shard, record in records.items()
            if key in record["etags"]
        }

    def next_output(self, plan):
        """Return the first incomplete output, or None if a later revision is running.

        A vector of an earlier revision is replaced.
        """
        mine = [plan["uid"], plan["revision"], plan["digest"]]
        *vectors, model = plan["uploads"]
        self.replaces = False
        for key in vectors:
            out = yield from send(self.store.get, key)
            tag = tag_of(out)
            if out is not None and tag != mine:
                is_ours = tag is not None and tag[0] == plan["uid"]
                is_later = is_ours and tag[1] > plan["revision"]
                if is_later and (yield from self.is_alive(tag)):
                    return None
                if is_ours and self.operator.disables(Clause.EARLIER_STATE_MAKES_ROOM):
                    continue
                self.replaces = is_ours
                return key
            if out is None:
                return key
        return model

    def has_appeared(self, plan, key):
        if self.replaces:
            following = yield from self.next_output(plan)
            return following != key or not self.replaces
        return (yield from send(self.store.get, key)) is not None

    def is_alive(self, tag):
        """Return whether a later revision is running or has written its model."""
        planned = yield from send(self.store.get, plan_key(tag[0], tag[1]))
        return planned is not None or (yield from send(self.store.get, OUTPUT)) is not None

    def wrong_shards(self, plan, records):
        """Return the shards whose recorded ETags the store lacks; None if an upload is gone."""
        wrong = set()
        reads = [send(self.store.list_parts, upload) for upload in plan["uploads"].values()]
        found = yield from self.operator.overlap(*reads)
        for key, stored in zip(plan["uploads"], found, strict=True):
            if stored is None:
                return None
            etags = self.etags(records, key)
            wrong |= {shard for shard in etags if stored.get(shard) != etags[shard]}
        return wrong

    def discard_records(self, plan, records, rejected, fail):
        """Shards whose recorded ETags the store does not have lose their records and run again."""
        if any(
            call.response is None
            for (digest, _), call in self.operator.calls.items()
            if digest == plan["digest"]
        ):
            return
        self.rejected[plan["digest"]] += 1
        if self.rejected[plan["digest"]] > PARTS_REJECTED:
            self.world.happened.add("parts rejected too often")
            yield from self.give_up(plan, rejected, fail, "PartsRejected")
            return
        first = next(iter(plan["uploads"]))
        key = rejected if rejected != first else (yield from self.next_output(plan))
        if key != first:
            if self.operator.disables(Clause.TWIN_MAY_HAVE_GONE_ON):
                yield from fail("PartsRejected")
            return
        wrong = yield from self.wrong_shards(plan, records)
        if wrong is None:
            self.doubt = 0
            return
        for shard in wrong or SHARDS:
            yield from send(self.store.delete, [record_key(plan, shard)])
