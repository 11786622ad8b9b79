"""Plan the aggregation of validated inputs, and produce the files of its output."""

import glob
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import BaseModelPlan, PinnedInput
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.collection.config_files import config_files, config_warnings
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.state.warnings import warnings_of
from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding._tools.averaging.inputs import BASE, CONFIG_FROM, UPDATES, Inputs
from gradsharding._tools.averaging.passes import aggregate
from gradsharding._tools.averaging.relatedness import check_related
from gradsharding._tools.averaging.settings import SHARDS, method_warnings
from gradsharding.api.spec import AS_UPDATES, RoundSpec
from gradsharding.errors import ModelWarning, RoundFailed, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.config_dtype import CONFIG_FILE, main_dtype, with_dtypes
from gradsharding.formats.metadata.buffers import marked_buffers
from gradsharding.formats.metadata.loaders import DIFFUSERS_ADAPTER
from gradsharding.formats.names import MLX_ADAPTER, has_library_name, is_library_piece, weights_stem
from gradsharding.formats.tensor_roles import spectral_vectors, statistics
from gradsharding.formats.unnamed import LIST_POSITIONS

_MIN_PART = 4 << 20
_NO_CONFIG = ModelWarning(
    WarningCode.CONFIG_LEFT_OUT,
    "no input is a folder with a config file, so the output has only weights: pass the model "
    "folders, or add the config and tokenizer files before calling from_pretrained",
)


class Job:
    """One aggregation into a single file, or into a model folder if ``is_folder`` is set.

    The constructor reads headers, configs, tokenizers and a few tensors or samples of them.
    It raises UpdateError and StoreError. ``content`` is what the inputs of a base are known to hold.

    Attributes:
        plan: The first plan, and after ``write`` the last.
        configs: The config and tokenizer files of the output.
    """

    def __init__(
        self,
        inputs: Inputs,
        spec: RoundSpec,
        weights: Sequence[int],
        *,
        is_folder: bool,
        content: str | None = None,
    ) -> None:
        if content is not None:
            spec = replace(spec, updates=replace(spec.updates, content=content))
        self._inputs = inputs
        self._warnings = [*inputs.warnings, *method_warnings(spec)]
        self._base_objects: Sequence[UpdateObject] = ()
        collected, found = inputs.collect(spec)
        self._warnings += inputs.unused_pattern_warnings(spec)
        base_plan = None
        base = found.accepted[0] if found else None
        if base is not None:
            whole = UpdateObject(base.update.key, base.update.etag)
            self._base_objects = base.update.files or (whole,)
            pinned = PinnedInput(whole, base.extents)
            metadata = base.update.header.metadata
            base_plan = BaseModelPlan(spec.updates.content, pinned, (), metadata=metadata)
        updates = [accepted.update for accepted in collected.accepted]
        self._warnings += check_related(
            inputs.model, updates, base.update if base else None, content
        )
        assert collected.layout is not None  # every input was accepted
        models = (*updates, base.update) if base else updates
        spec = _with_buffers(spec, collected.layout, {model.buffers for model in models})
        self._input_dtypes = {
            main_dtype(tensor[:3] for tensor in update.header.tensors) for update in updates
        }
        size = collected.layout.size
        pairs = zip(collected.accepted, weights, strict=True)
        collected = replace(
            collected,
            accepted=tuple(replace(accepted, weight=weight) for accepted, weight in pairs),
        )
        stem = weights_stem(inputs.weights_names)
        if stem == "model" and MLX_ADAPTER in inputs.weights_names:
            stem = Path(MLX_ADAPTER).stem
        output = replace(spec.output, key=f"{stem}.safetensors", state_prefix=None)
        # PEFT cannot load an adapter from several files.
        is_split = 2 * sum(len(update.files) > 1 for update in updates) > len(weights)
        if is_folder and is_split and stem != "adapter_model":
            output = replace(output, key=stem + INDEX_SUFFIX, split=AS_UPDATES)
        self._spec = replace(spec, output=output)
        # No part is held in memory, so one per shard is enough. The header may add another.
        part = max(_MIN_PART, size // (SHARDS - 2))
        self._tuning = Tuning(min_part=part, sizing=Sizing(part, _MIN_PART, 1))
        self.configs: list[str] = []
        try:
            self.plan = propose(
                self._spec, "average", collected, self._tuning, base_plan, keeps_description=True
            )
            if is_folder and inputs.has_config:
                self.configs = config_files(inputs.bucket.as_bucket(), spec)
                self._warnings += config_warnings(inputs.bucket.as_bucket(), spec)
            elif is_folder and DIFFUSERS_ADAPTER not in self.plan.metadata:  # it is the config
                self._warnings.append(_NO_CONFIG)
        except RoundFailed as error:
            raise UpdateError(self._reworded(str(error))) from None
        if spec.aggregation.custom is not None:
            named = zip(self.plan.participants, inputs.names, strict=True)
            participants = tuple(replace(participant, site=name) for participant, name in named)
            self.plan = replace(self.plan, participants=participants)

    @property
    def files(self) -> list[str]:
        """The names of all files that ``write`` creates. The first is the weights or their index."""
        return [self.plan.output_key, *(file.key for file in self.plan.split), *self.configs]

    @property
    def warnings(self) -> tuple[ModelWarning, ...]:
        """The warnings about inputs and output."""
        found = (*self._warnings, *warnings_of(self.plan))
        return tuple(
            ModelWarning(warning.code, self._reworded(warning.message)) for warning in found
        )

    @property
    def used(self) -> list[int]:
        """The positions of the inputs that the method selected."""
        return [i for i, participant in enumerate(self.plan.participants) if participant.is_chosen]

    def supersedes(self, name: str) -> bool:
        """Check whether the output replaces this file of an existing folder."""
        is_weights = "/" not in name and (has_library_name(name) or is_library_piece(name))
        return is_weights or name in self.files

    def write(
        self, folder: Path, report: Callable[[int, int], object], method_file: Path | None = None
    ) -> None:
        """Create ``files`` in an empty folder. Raises UpdateError, StoreError and OSError."""
        bucket = self._inputs.bucket
        try:
            self.plan = aggregate(
                self.plan,
                self._spec,
                self._tuning,
                bucket,
                self._base_objects,
                folder,
                report,
                method_file,
            )
        except (UpdateError, RoundFailed) as error:
            raise UpdateError(self._reworded(str(error))) from None
        bucket.check_unchanged(UPDATES)
        bucket.check_unchanged(BASE)
        if self.plan.files:
            _write_file(folder / self.plan.output_key, self.plan.index())
        sizes = {info.key: info.size for info in bucket.list(CONFIG_FROM)}
        for name in self.configs:
            key = CONFIG_FROM + name
            body = bucket.read(key, 0, sizes[key])
            _write_file(
                folder / name, self._with_output_dtype(body) if name == CONFIG_FILE else body
            )

    def _with_output_dtype(self, config: bytes) -> bytes:
        """Correct a config that may be that of an input with another dtype."""
        if self.plan.base_model is not None:  # the output has its dtypes
            return config
        tensors = [tensor[:3] for tensor in self.plan.layout.tensors]
        dtype = main_dtype(tensors)
        if dtype is None or self._input_dtypes == {dtype}:
            return config
        return with_dtypes(config, tensors)

    def _reworded(self, message: str) -> str:
        named = self._inputs.named(message).replace("spec.output.configFrom", "the model folder")
        named = named.replace(LIST_POSITIONS, "")
        return named.replace("spec.aggregation.serverLearningRate", "serverLearningRate")


def _with_buffers(spec: RoundSpec, layout: TensorLayout, marks: set[str]) -> RoundSpec:
    """Treat marked buffers and spectral vectors as statistics. Unlike a series, a job has no past."""
    names = {tensor.name for tensor in layout.tensors}
    found = set(spectral_vectors(names))
    if spec.aggregation.custom is None:  # a custom method may be meant to get buffers
        for mark in marks:
            found.update(marked_buffers(mark, names) or ())
    if found <= statistics(names):
        return spec
    buffers = tuple(map(glob.escape, sorted(found | statistics(names))))
    return replace(spec, aggregation=replace(spec.aggregation, buffers=buffers))


def _write_file(path: Path, body: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("xb") as file:
        file.write(body)
        file.flush()
        os.fsync(file.fileno())
