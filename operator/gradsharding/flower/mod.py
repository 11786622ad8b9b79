"""The client mod, which moves an unmodified app's arrays through the store."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from flwr.common.constant import ErrorCode

from gradsharding._site.framework_servers.models import fetch, send, whole_weight
from gradsharding.errors import GradsShardingError, SettingsError, UpdateError
from gradsharding.flower.arrays import (
    ARRAYS,
    MODEL,
    NAMES,
    RECORD,
    UPDATE,
    WEIGHTED_BY,
    as_record,
    as_tensors,
)
from gradsharding.flower_nvflare.place import Place

_LEGACY_RECORDS = ("fitins.", "evaluateins.")
_LEGACY_CLIENT = (
    "StoreMod does not support NumPyClient or client_fn: use @app.train() and @app.evaluate(), "
    "or run the original app with `gradsharding simulate --flower`"
)


@dataclass(frozen=True, slots=True)
class StoreMod:
    """A ClientApp mod that downloads the model and uploads the update.

    Add it as the first mod: ``ClientApp(mods=[StoreMod(place)])``. The app receives an ordinary
    message with the model's arrays. The arrays in its reply are uploaded and replaced by their key.
    A failure becomes the reply's error. Messages that are not from ``StoreStrategy`` pass through.

    Attributes:
        place: The bucket shared with the server.
    """

    place: Place

    def __call__(
        self, message: Message, context: Context, call_next: Callable[[Message, Context], Message]
    ) -> Message:
        if not message.has_content() or RECORD not in message.content:
            return call_next(message, context)
        keys = message.content[RECORD]
        plain = {name: record for name, record in message.content.items() if name != RECORD}
        try:
            store = self.place.open()
            plain[keys[ARRAYS]] = as_record(fetch(store, keys[MODEL], keys[NAMES]))
        except GradsShardingError as error:
            return _failed(error, message)
        message.content = RecordDict(plain)
        del plain
        try:
            reply = call_next(message, context)
        except KeyError as error:
            # A mod cannot see what kind of app it wraps, only which record that app misses.
            if not any(record in str(error) for record in _LEGACY_RECORDS):
                raise
            return _failed(SettingsError(_LEGACY_CLIENT), message)
        if UPDATE not in keys or reply.has_error():
            return reply
        try:
            name, arrays = _single_record("ArrayRecord", reply.content.array_records)
            _, metrics = _single_record("MetricRecord", reply.content.metric_records)
            weight_key = keys[WEIGHTED_BY]
            weight = whole_weight(metrics.get(weight_key), f"the metric {weight_key!r}")
            send(store, keys[UPDATE], as_tensors(arrays), weight)
        except GradsShardingError as error:
            return _failed(error, message)
        records = {key: record for key, record in reply.content.items() if key != name}
        records[RECORD] = ConfigRecord({UPDATE: keys[UPDATE]})
        reply.content = RecordDict(records)
        return reply


def _failed(error: GradsShardingError, message: Message) -> Message:
    return Message(error=Error(ErrorCode.MOD_FAILED_PRECONDITION, str(error)), reply_to=message)


def _single_record(kind: str, records: Any) -> tuple[str, Any]:
    if len(records) != 1:
        raise UpdateError(
            f"a training reply must contain exactly one {kind}, but this one has {len(records)}: "
            "return one record of arrays and one of metrics from the app"
        )
    return next(iter(records.items()))  # type: ignore[no-any-return]
