"""Move values between the files on rank 0 and the model on all ranks, a few rows at a time.

A tensor is *shared* if the global model has it and the series aggregates it. Only those are loaded
and saved. Every other tensor is *local*: it neither changes here nor leaves the site.
"""

from __future__ import annotations

from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from gradsharding._site.model_files.deltas import content_mark, differences_in
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.reading import shape_of, stored_tensors, whole
from gradsharding._site.model_files.writing import PIECE_BYTES, write_update
from gradsharding._site.pytorch.blocks import is_sharded, own_blocks, relative, split_part
from gradsharding._site.pytorch.changes import Checksums, changed_since, checksums, trainable_names
from gradsharding._site.pytorch.frozen import check_adapter, check_unchanged
from gradsharding._site.pytorch.libraries import adapter_meaning, library_model
from gradsharding._site.pytorch.loading import plan_load, read_directly, write_back
from gradsharding._site.pytorch.naming import naming_of, unwrapped
from gradsharding._site.pytorch.saving import plan_named_save
from gradsharding._site.pytorch.sharded import local_parts
from gradsharding._site.pytorch.state import state_of
from gradsharding._site.pytorch.tensors import identity, reader_of, torch_dtype
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted, safetensors
from gradsharding.formats.header import listed
from gradsharding.formats.model_config import config_mark
from gradsharding.formats.tensor_roles import statistics

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from gradsharding._site.in_process.offer import Offer
    from gradsharding._site.model_files.reading import Part, StoredTensor
    from gradsharding._site.pytorch.loading import LoadPlan
    from gradsharding._site.pytorch.tensors import Reader
    from gradsharding._site.training.ranks import Ranks


class _Change(NamedTuple):
    """What all ranks do to one tensor.

    Attributes:
        name: Its name in the model.
        shape: Its shape on rank 0.
        dtype: Its dtype in the global model.
        snapshot_dtype: Its dtype in the snapshot if it is merged, or None if it is assigned.
    """

    name: str
    shape: list[int]
    dtype: str
    snapshot_dtype: str | None


class Weights:
    """The tensors of a site's model. Every rank must make the same calls.

    Attributes:
        shared: The model's names of the tensors that the last global model provided.
        marks: Further metadata for each update.
    """

    def __init__(self, model: torch.nn.Module, ranks: Ranks) -> None:
        self.shared: frozenset[str] = frozenset()
        self.marks: dict[str, str] = {}
        self._model = model
        self._ranks = ranks
        self._file_shapes: dict[str, tuple[int, ...]] = {}
        """The same tensors as the global model names them, which an update must repeat."""
        self._carried: list[StoredTensor] = []
        """On rank 0, the global model's tensors that the library skips, but an update needs."""
        self._loaded: Checksums = {}
        """The trainable shared tensors as they were loaded, if the series asks for their scores."""
        self._lacking: set[str] = set()
        """The model's tensors that the series neither has nor excludes, so must not be trained."""
        self._untrained: Checksums = {}

    def load(self, offer: Offer, *, merges: bool = False) -> None:
        """Bring the shared tensors up to date with a global model.

        Args:
            offer: The global model.
            merges: Keep the progress since the last ``save``, whose file is the snapshot.

        Raises:
            UpdateError: The global model does not match this one.
        """
        if offer.model is None:
            return
        # First, and on every rank: FSDP2 puts its parameters back into their shards for this.
        targets = state_of(self._model).tensors
        plans: list[LoadPlan] = []
        planned = self._ranks.from_first("rounds", partial(self._plan, offer, plans, merges=merges))
        changes = [_Change(*change) for change in planned["changes"]]
        for change in changes:
            _check_target(change, targets)
        self._ranks.meet(targets.values())
        with torch.no_grad():
            for change in changes:
                target = targets[change.name]
                needs_copy = change.snapshot_dtype is not None or not self._ranks.is_alone
                if needs_copy or not read_directly(target, plans[0].copies[change.name].source):
                    readers = [_reader(plan, change.name) for plan in plans]
                    self._apply(change, target, *readers)
        written = {change.name: targets[change.name] for change in changes}
        ignored = write_back(self._model, written, offer.model)
        self.shared = frozenset(written).difference(ignored)
        self._file_shapes = {name: tuple(shape) for name, shape in planned["shapes"].items()}
        self._lacking.update(planned["lacking"])
        self._loaded = {}
        if offer.wants_evaluation or self._lacking:
            self._record_values(offer)

    def _record_values(self, offer: Offer) -> None:
        state = state_of(self._model)
        trainable = trainable_names(state)
        if offer.wants_evaluation:
            self._loaded = checksums(state.tensors, self.shared & trainable)
        # Earlier records stay: with overlap, a model is loaded between the training and its save.
        unrecorded = (self._lacking & trainable) - self._untrained.keys()
        self._untrained |= checksums(state.tensors, unrecorded)

    def differs_from_scored_model(self) -> bool:
        """Check whether the site has changed a global model whose scores the series wants."""
        changed = changed_since(self._loaded, state_of(self._model).tensors)
        return self._ranks.on_any(bool(changed))

    def _plan(self, offer: Offer, plans: list[LoadPlan], *, merges: bool) -> dict[str, Any]:
        """List the changes, and fill ``plans`` with those of the global model and the snapshot."""
        assert offer.model is not None
        read = partial(
            plan_load, self._model, strict=False, as_delta=False, is_shared=offer.selection.takes
        )
        plan = read(Path(offer.model), config_folder=offer.config_folder)
        plans.append(plan)
        # Without a base, updates must match each other, and those of earlier releases lack these.
        self._carried = _skipped(offer.model, plan) if offer.needs_every_tensor else []
        lacking = [] if self.shared else _lacking(self._model, offer)
        snapshot_dtypes = {}
        if merges:
            snapshot = read(Path(offer.update))
            plans.append(snapshot)
            for name in _trained(self._model, plan, offer) & snapshot.copies.keys():
                snapshot_dtypes[name] = snapshot.copies[name].source.dtype
        # A tie may have several names in the file, and must be merged only once.
        names = {identity(copy.target): name for name, copy in plan.copies.items()}
        changes = []
        for name in names.values():
            source = plan.copies[name].source
            changes.append(_Change(name, [*source.shape], source.dtype, snapshot_dtypes.get(name)))
        return {"changes": changes, "shapes": plan.shapes, "lacking": lacking}

    def _apply(
        self,
        change: _Change,
        target: torch.Tensor,
        read_global: Reader | None = None,
        read_snapshot: Reader | None = None,
    ) -> None:
        for part in _parts(target):
            new = self._receive(read_global, part, change.dtype)
            if change.snapshot_dtype is None:
                for own, values in _own_views(target, part, new):
                    own.copy_(values)
                continue
            snapshot = self._receive(read_snapshot, part, change.snapshot_dtype)
            views = zip(
                _own_views(target, part, new), _own_views(target, part, snapshot), strict=True
            )
            for (own, values), (_, earlier) in views:
                _merge(own, values, earlier)

    def _receive(self, read: Reader | None, part: Part, dtype: str) -> torch.Tensor:
        """Return a part of a file's tensor on every rank. Only rank 0 can ``read`` it."""

        def read_part() -> torch.Tensor:
            assert read is not None
            return read(part)

        return self._ranks.share(read_part, shape_of(part), torch_dtype(dtype))

    def save(self, offer: Offer, num_examples: int | None) -> None:
        """Write the shared tensors to the offer's update on rank 0. Raises UpdateError."""
        state = state_of(self._model)
        plan = plan_named_save(state, self._file_shapes, offer.selection.takes, PIECE_BYTES)
        has_shards = any(map(is_sharded, state.tensors.values()))

        def finish_gathers() -> None:
            for rows in plan.gathers if has_shards else ():
                for _ in rows:
                    pass

        def write() -> None:
            metadata = content_mark(None, as_delta=False, is_module=True)
            metadata |= config_mark(adapter_meaning(library_model(state)))
            metadata |= sketches | plan.metadata | self.marks
            carried = [tensor.plain() for tensor in self._carried]
            try:
                write_update(offer.update, [*plan.tensors, *carried], num_examples, metadata)
            finally:
                finish_gathers()  # after an error too, since the other ranks are in them

        # The gathers use the model's process group, in which no rank may wait for a slow one,
        # or for one that has raised.
        self._ranks.from_first(
            "submit", lambda: check_unchanged(state, plan.naming, offer.include, offer.exclude)
        )
        trained = changed_since(self._untrained, state.tensors)
        if self._ranks.on_any(bool(trained)):
            raise UpdateError(
                f"this site has trained {listed(trained) or 'tensors of another rank'}, which the "
                "series' model lacks, so the published model would not have what they learn: use "
                "the series' model or adapter config, or freeze them. To share them, start a series "
                "whose initial model has them; to keep them at the sites, also --exclude them"
            )
        sketches = check_adapter(state, plan.naming, offer.include, offer.exclude)
        if not self._ranks.is_first:
            finish_gathers()
        self._ranks.from_first("submit", write)


def _reader(plan: LoadPlan, name: str) -> Reader | None:
    if name not in plan.copies:
        return None
    # A conversion may fail, which the other ranks learn only if it runs inside ``Ranks.share``.
    open_reader = cache(partial(reader_of, plan.copies[name].source))
    return lambda part: open_reader()(part)


def _skipped(path: str, plan: LoadPlan) -> list[StoredTensor]:
    """List the aggregated tensors of a file for which the model has no use, such as ``mtp.*``."""
    unused = plan.shapes.keys() - plan.naming.aliases.keys()
    for conversion in plan.naming.conversions:
        unused -= conversion.sources.keys()
    stored = stored_tensors(locate(path, safetensors).headers)
    return [tensor for name, tensor in stored.items() if name in unused]


def _check_target(change: _Change, targets: Mapping[str, torch.Tensor]) -> None:
    if change.name not in targets or list(targets[change.name].shape) != change.shape:
        raise UpdateError(
            f"unlike rank 0, this rank has no tensor {quoted(change.name)} of shape {change.shape}: "
            "every rank of a Site needs the same model, whole or as DTensors"
        )


def _trained(model: torch.nn.Module, plan: LoadPlan, offer: Offer) -> set[str]:
    """Select the tensors that move by steps, unlike statistics, integers and quantized values."""
    layout = {name: (copy.source.dtype, copy.source.shape) for name, copy in plan.copies.items()}
    assigned = {plan.naming.aliases.get(name) for name in statistics(plan.shapes, offer.buffers)}
    # Only some pointers have the series' patterns for statistics, but no optimizer steps a buffer.
    buffers = {identity(buffer) for buffer in model.buffers()}
    assigned |= {name for name, copy in plan.copies.items() if identity(copy.target) in buffers}
    return {name for name in differences_in(layout) if name not in assigned}


def _parts(target: torch.Tensor) -> list[Part]:
    """Split a tensor in the same way on every rank."""
    if not target.numel():
        return []
    if own_blocks(target) is None:
        return [whole(target.shape)]
    # By the widest dtype, because the file's may be wider than the model's.
    return list(split_part(whole(target.shape), torch.float64.itemsize))


def _own_views(
    target: torch.Tensor, part: Part, values: torch.Tensor
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield the views of what this rank holds of a part, each with the same piece of ``values``."""
    blocks = own_blocks(target)
    if blocks is None:
        yield local_parts(target, values)
        return
    for block in blocks:
        if (own := block.within(part)) is not None:
            yield own.values, values[relative(own.part, part)]


def _merge(own: torch.Tensor, new: torch.Tensor, snapshot: torch.Tensor) -> None:
    """Add ``new - snapshot``, in an order that gives an unchanged element exactly its new value."""
    dtype = torch.promote_types(own.dtype, torch.float32)
    progress = own.to(dtype) - snapshot.to(own.device, dtype)
    # Otherwise a mask's infinities would become NaN, and a diverged site would never recover.
    progress.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
    own.copy_(progress.add_(new.to(own.device, dtype)))


def _lacking(model: torch.nn.Module, offer: Offer) -> list[str]:
    """List the tensors that neither the global model nor the series' patterns account for."""
    assert offer.model is not None
    takes = offer.selection.takes
    state = state_of(model)
    file = unwrapped(stored_tensors(locate(offer.model, safetensors).headers), state)
    naming = naming_of(state, {name: tensor.shape for name, tensor in file.items()})
    is_renamed = not naming.is_plain and not naming.is_adapter
    if is_renamed and (offer.include or offer.exclude) and all(map(takes, file)):
        return []  # an earlier round has dropped the names that the patterns mean
    file_names = {own: name for name, own in naming.aliases.items()}
    # ``check_unchanged`` looks after what an adapter omits.
    known = naming.to_model(file).keys() | naming.omitted
    accounted = {
        identity(tensor)
        for name, tensor in state.tensors.items()
        if name in known or not (takes(name) and takes(file_names.get(name, name)))
    }
    return [name for name, tensor in state.tensors.items() if identity(tensor) not in accounted]
