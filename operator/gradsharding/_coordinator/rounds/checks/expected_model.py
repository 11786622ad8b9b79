"""Compare updates with the base or ``updates.model``, and with the config in ``output.configFrom``.

Both only guard against mistakes, so a model or config that cannot be read is not compared. For the
comparison, each is read once, and only when there is an update.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

from gradsharding._coordinator.planning.inputs.layout import Selection, TensorLayout, passthrough
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.rounds.reading.candidates import read_meaning
from gradsharding._coordinator.rounds.reading.collected import Rejection, Update
from gradsharding._coordinator.rounds.reading.samples import Sample, Sampler
from gradsharding._coordinator.rounds.reading.update_reader import OpenedModel, UpdateReader
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding._shared.store import Bucket
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, ObjectGone, StoreRefused, UpdateError
from gradsharding.errors.reason.warning_code import WarningCode
from gradsharding.formats import (
    MODEL_HEADER_LIMIT,
    TensorEntry,
    UpdateHeader,
    format_of,
    npy,
    quoted,
    safetensors,
)
from gradsharding.formats.differences import lacking, unrelated
from gradsharding.formats.metadata.content import is_marked_deltas
from gradsharding.formats.metadata.encoding import not_a_model
from gradsharding.formats.metadata.identifiers import needs_equal_identifiers
from gradsharding.formats.metadata.num_examples import PLAN_TAG
from gradsharding.formats.model_config import (
    CONFIG_FILES,
    HEAD_FIELDS,
    difference,
    marked_meaning,
    misfit,
)
from gradsharding.formats.tensor_roles import is_identifier


class ExpectedModel:
    """The model at ``key`` or a ``base``, and the config in ``config_from``. All are optional.

    The tensors of a base are not compared here, because they are the round's layout. Its methods
    raise StoreUnreachable.
    """

    def __init__(
        self,
        bucket: Bucket,
        key: str | None = None,
        config_from: str | None = None,
        selection: Selection | None = None,
        base: OpenedModel | None = None,
    ) -> None:
        self._bucket = bucket
        self._key = key
        self._config_from = config_from
        self._selection = selection
        self.base = base

    @staticmethod
    def of(output: Bucket, spec: RoundSpec) -> ExpectedModel:
        """Return the expectations of a round, given the bucket of its output."""
        key = None if spec.updates.model is None else spec.updates.model.key
        return ExpectedModel(output, key, spec.output.config_from, Selection.asked(spec))

    def with_base(self, base: OpenedModel | None) -> ExpectedModel:
        """Return the expectations for another base."""
        return ExpectedModel(self._bucket, self._key, self._config_from, self._selection, base)

    def sample(self, sampler: Sampler) -> Sample:
        """Read a few of the model's values, or none if it is unknown."""
        if self._opened is None or not_a_model(self._opened.header):
            return {}
        header, reader = self._opened
        try:
            return sampler.read(replace(header, tensors=self._selected(header)), reader)
        except ObjectGone, StoreRefused:
            return {}

    def reject_other_tensors(
        self, updates: Sequence[Update], *, replaces_model: bool
    ) -> list[Rejection]:
        """Reject the updates that share no name with the model, or lack most of what they replace.

        A ``.npy`` file has no names, so it is not compared.
        """
        if self.header is None or not self._shapes:
            return []
        distinct = {id(update.header.tensors): update.header.tensors for update in updates}
        reasons = {
            identity: unrelated([tensor.name for tensor in tensors], self._shapes)
            or (replaces_model and lacking(tensors, self._selected(self.header)))
            for identity, tensors in distinct.items()
        }
        return [
            Rejection(update.key, update.etag, reason)
            for update in updates
            if (reason := reasons[id(update.header.tensors)]) and format_of(update.key) is not npy
        ]

    def reject_other_config(self, updates: Sequence[Update]) -> list[Rejection]:
        """Reject the updates that the model's config would load wrongly, whatever their head."""
        return _contradicting(updates, lambda own: misfit(own, self._meaning))

    def reject_other_head(self, updates: Sequence[Update]) -> list[Rejection]:
        """Let the model's config decide on the head, if any update has kept that."""
        configs = {update.config for update in updates if update.config}
        kept = {
            name: value
            for config in configs
            for name, value in json.loads(config).items()
            if name.endswith(HEAD_FIELDS) and self._meaning.get(name) == value
        }
        return _contradicting(updates, lambda own: difference(own, kept))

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
        opened = self._open()
        if opened is None or not_a_model(opened.header):
            return None
        tensors = self._selected(opened.header)
        return TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in tensors)

    @property
    def holds_deltas(self) -> bool:
        """Whether the model is marked as deltas, as in a series whose clients add each output."""
        return self.header is not None and is_marked_deltas(self.header.metadata)

    @property
    def is_output(self) -> bool:
        """Whether a round wrote the model."""
        return self.plan is not None

    @property
    def plan(self) -> str | None:
        """The tag of the plan that wrote the model, if a round did."""
        return None if self.header is None else self.header.metadata.get(PLAN_TAG)

    @cached_property
    def only_update(self) -> str | None:
        """The key of the update from which a round made the model, if it used no other."""
        if self._opened is None:
            return None
        try:
            body = self._bucket.get(self._opened.reader.key + MANIFEST_SUFFIX)
            used = [] if body is None else Manifest.from_json(body).participants
        except StoreRefused, DocumentError:
            return None
        return used[0].key if len(used) == 1 else None

    def compares_identifiers(self, layout: TensorLayout) -> bool:
        """Check whether the layout has integer labels or indices, which must be equal."""
        if not any(is_identifier(tensor.name, tensor.dtype) for tensor in layout.tensors):
            return False
        return self.header is None or needs_equal_identifiers(self.header.metadata)

    def _selected(self, header: UpdateHeader) -> Sequence[TensorEntry]:
        return header.tensors if self._selection is None else self._selection.of(header.tensors)

    @cached_property
    def metadata(self) -> dict[str, str]:
        """The model's ``passthrough`` metadata. Empty if it is unknown."""
        return {} if self.header is None else passthrough(self.header.metadata)

    @cached_property
    def _shapes(self) -> dict[str, tuple[int, ...]]:
        """The model's shapes by tensor name. Empty if it is unknown, or a base."""
        if self.base or self.header is None or not_a_model(self.header):
            return {}
        return {tensor.name: tensor.shape for tensor in self.header.tensors}

    @property
    def header(self) -> UpdateHeader | None:
        """The model's header, or None if it is missing or invalid."""
        return self._opened.header if self._opened else None

    @cached_property
    def _opened(self) -> OpenedModel | None:
        return self.base or self._open()

    def _open(self) -> OpenedModel | None:
        if self._key is None or format_of(self._key) is not safetensors:
            return None
        try:
            info = self._bucket.stat(self._key)
            if info is None:
                return None
            reader = UpdateReader(self._bucket, [UpdateObject(info.key, info.etag)])
            return OpenedModel(reader.header(0, info.size, MODEL_HEADER_LIMIT), reader)
        except ObjectGone, StoreRefused, UpdateError:
            return None

    @cached_property
    def _meaning(self) -> dict[str, Any]:
        """The meaning in ``configFrom``, or else in the model's header. Empty if it is unknown."""
        meaning: dict[str, Any] = {}
        with suppress(UpdateError):
            meaning |= marked_meaning(self.header.metadata if self.header else {}) or {}
        if self._config_from is not None:
            with suppress(ObjectGone, StoreRefused, UpdateError):
                found = (self._bucket.stat(self._config_from + name) for name in CONFIG_FILES)
                meaning |= read_meaning(self._bucket, [info for info in found if info is not None])
        return meaning


def _contradicting(
    updates: Sequence[Update], compare: Callable[[dict[str, Any]], str | None]
) -> list[Rejection]:
    configs = {update.config for update in updates if update.config}
    differences = {config: compare(json.loads(config)) for config in configs}
    advice = (
        "the value in the model's config: train with that config, or have it corrected for the "
        "next round"
    )
    return [
        Rejection(update.key, update.etag, f"{differs}, {advice}")
        for update in updates
        if (differs := differences.get(update.config or ""))
    ]
