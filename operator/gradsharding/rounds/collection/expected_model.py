"""Compare updates with ``updates.model``, and with the config in ``output.configFrom``.

Both only guard against mistakes, so a model or config that cannot be read is not compared. For the
comparison, each is read once, and only when there is an update.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, ObjectGone, StoreRefused, UpdateError
from gradsharding.formats import (
    MODEL_HEADER_LIMIT,
    UpdateHeader,
    format_of,
    npy,
    quoted,
    safetensors,
)
from gradsharding.formats.differences import unrelated
from gradsharding.formats.metadata.content import is_marked_deltas
from gradsharding.formats.metadata.encoding import not_a_model
from gradsharding.formats.model_config import CONFIG_FILES, difference
from gradsharding.planning.inputs.layout import Selection, TensorLayout, passthrough
from gradsharding.planning.inputs.participant import UpdateObject
from gradsharding.reason.warning_code import WarningCode
from gradsharding.rounds.collection.candidates import read_meaning
from gradsharding.rounds.collection.collected import Rejection, Update
from gradsharding.rounds.collection.update_reader import UpdateReader
from gradsharding.store import Bucket


class ExpectedModel:
    """The model at ``key`` and the config in ``config_from``, both optional, in ``bucket``.

    Its methods raise StoreUnreachable.
    """

    def __init__(
        self,
        bucket: Bucket,
        key: str | None = None,
        config_from: str | None = None,
        selection: Selection | None = None,
    ) -> None:
        self._bucket = bucket
        self._key = key
        self._config_from = config_from
        self._selection = selection

    @staticmethod
    def of(output: Bucket, spec: RoundSpec) -> ExpectedModel:
        """Return the expectations of a round, given the bucket of its output."""
        key = None if spec.updates.model is None else spec.updates.model.key
        return ExpectedModel(output, key, spec.output.config_from, Selection.asked(spec))

    def reject_unrelated(self, updates: Sequence[Update]) -> list[Rejection]:
        """Reject the updates that share no tensor name with the model.

        A ``.npy`` file has no names, so it is not compared.
        """
        if not updates or not self._shapes:
            return []
        distinct = {id(update.header.tensors): update.header.tensors for update in updates}
        reasons = {
            identity: unrelated([tensor.name for tensor in tensors], self._shapes)
            for identity, tensors in distinct.items()
        }
        return [
            Rejection(update.key, update.etag, reason)
            for update in updates
            if (reason := reasons[id(update.header.tensors)]) and format_of(update.key) is not npy
        ]

    def warnings(self, layout: TensorLayout, updates: Sequence[Update]) -> Iterator[ModelWarning]:
        """Yield a warning if the accepted updates differ from the model, or from the config."""
        if updates and self.header is not None and (why := not_a_model(self.header)):
            yield ModelWarning(
                WarningCode.MODEL_MISMATCH,
                f"the updates are not compared with spec.updates.model {quoted(self._key or '')}, "
                f"because {why}",
            )
        if updates and (changes := self._changes(layout)):
            yield ModelWarning(
                WarningCode.MODEL_MISMATCH,
                f"compared with the model {quoted(self._key or '')}, the output {changes}. It "
                "cannot replace that model: have clients save all tensors, or select the trained "
                "ones with spec.updates.tensors",
            )
        for config in dict.fromkeys(update.config for update in updates if update.config):
            if differs := difference(self._meaning, json.loads(config)):
                yield ModelWarning(
                    WarningCode.CONFIG_MISMATCH,
                    f"in spec.output.configFrom, {differs}, which the updates were trained with. "
                    "The output would be loaded with the wrong value: use the clients' config",
                )
                return

    def _changes(self, layout: TensorLayout) -> str:
        shapes = {tensor.name: tensor.shape for tensor in layout.tensors}
        wanted = [
            name for name in self._shapes if self._selection is None or self._selection.takes(name)
        ]
        missing = [name for name in wanted if name not in shapes]
        reshaped = [
            name for name in wanted if name in shapes and shapes[name] != self._shapes[name]
        ]
        return " and ".join(
            f"{verb} {len(names)} of {len(wanted)} tensors (first {quoted(min(names))})"
            for verb, names in (("lacks", missing), ("changes the shape of", reshaped))
            if names
        )

    def layout(self) -> TensorLayout | None:
        """Return the layout that updates of this model probably have, or None if it is unknown."""
        return self._early_layout

    @cached_property
    def _early_layout(self) -> TensorLayout | None:
        """Does not use ``header``, because the model may still change before the first update."""
        header = self._read_header()
        if header is None or not_a_model(header):
            return None
        tensors = header.tensors
        if self._selection is not None:
            tensors = self._selection.of(tensors)
        return TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in tensors)

    @property
    def holds_deltas(self) -> bool:
        """Whether the model is marked as deltas, as in a series whose clients add each output."""
        return self.header is not None and is_marked_deltas(self.header.metadata)

    @cached_property
    def metadata(self) -> dict[str, str]:
        """The model's ``passthrough`` metadata. Empty if it is unknown."""
        return {} if self.header is None else passthrough(self.header.metadata)

    @cached_property
    def _shapes(self) -> dict[str, tuple[int, ...]]:
        """The model's shapes by tensor name. Empty if it is unknown."""
        if self.header is None or not_a_model(self.header):
            return {}
        return {tensor.name: tensor.shape for tensor in self.header.tensors}

    @cached_property
    def header(self) -> UpdateHeader | None:
        """The model's header, or None if it is missing or invalid."""
        return self._read_header()

    def _read_header(self) -> UpdateHeader | None:
        if self._key is None or format_of(self._key) is not safetensors:
            return None
        try:
            info = self._bucket.stat(self._key)
            if info is None:
                return None
            reader = UpdateReader(self._bucket, [UpdateObject(info.key, info.etag)])
            return reader.header(0, info.size, MODEL_HEADER_LIMIT)
        except (ObjectGone, StoreRefused, UpdateError):
            return None

    @cached_property
    def _meaning(self) -> dict[str, Any]:
        """The meaning of ``configFrom``. Empty if it is unknown."""
        if self._config_from is None:
            return {}
        try:
            found = (self._bucket.stat(self._config_from + name) for name in CONFIG_FILES)
            return read_meaning(self._bucket, [info for info in found if info is not None])
        except (ObjectGone, StoreRefused, UpdateError):
            return {}
