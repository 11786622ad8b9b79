"""The plan of one revision of a round: its participants, layout, parts and shards.

A plan contains keys, but never buckets, endpoints, URLs or credentials. Its digest is the SHA-256 of
its stored bytes. The output's header includes the digest, which identifies the plan behind it.

A plan lists each table of encodings once, since sites usually encode alike. An extent per tensor
would multiply its size.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from itertools import pairwise
from math import ceil

from gradsharding._coordinator.planning.inputs import noise
from gradsharding._coordinator.planning.inputs.encodings import SpanTables, span_tables
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.inputs.secure import masked_ranges
from gradsharding._coordinator.planning.inputs.treatments import Treated, treated
from gradsharding._coordinator.planning.outputs.base_model import (
    VECTOR_METADATA,
    PatchOutput,
    PinnedInput,
    StateVector,
    state_layout,
)
from gradsharding._coordinator.planning.outputs.output_header import (
    output_header,
    output_metadata,
    padded,
)
from gradsharding._coordinator.planning.outputs.output_plan import OutputPlan
from gradsharding._coordinator.planning.outputs.parts import PlannedPart, mapped
from gradsharding._coordinator.planning.outputs.patch import PatchLayout, PatchParts
from gradsharding._coordinator.planning.outputs.split import (
    OutputFile,
    file_at,
    file_layout,
    index_text,
)
from gradsharding._coordinator.planning.sizing import memory
from gradsharding._coordinator.planning.sizing.task_size import Tasks
from gradsharding._coordinator.planning.stored_plan import StoredPlan
from gradsharding.formats.metadata.patch import PatchTarget
from gradsharding_reducer.custom.declaration import Sites
from gradsharding_reducer.methods import method_of
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.methods.clipping import factor
from gradsharding_reducer.methods.measurements import (
    MEASUREMENTS,
    Distances,
    Measurement,
    Norms,
    NormsFromBase,
)
from gradsharding_reducer.methods.work import work_of
from gradsharding_reducer.task import (
    DELTAS,
    RESIDUAL,
    WEIGHTS,
    MaskedRange,
    Noise,
    OutputKind,
    StateIndex,
)


@dataclass(frozen=True)
class Plan(StoredPlan):
    """One revision of a round, with everything that follows from its stored fields."""

    @cached_property
    def measuring(self) -> Measurement | None:
        """The measurement that this revision makes for the next one, or None if it aggregates."""
        method = self.aggregation
        has_pairs = len(self.participants) > 1
        if self.distances is None and (method.chooses or (method.needs_gram and has_pairs)):
            return MEASUREMENTS[Distances.name]
        needs_norms = self.max_norm is not None or method.needs_gram
        if not needs_norms or all(
            participant.squared_norm is not None for participant in self.sources
        ):
            return None
        # For full weights, the difference from the base is clipped.
        is_whole = self.base_model is not None and self.base_model.content == WEIGHTS
        return MEASUREMENTS[NormsFromBase.name if is_whole else Norms.name]

    @cached_property
    def work(self) -> AggregationMethod:
        """The operation that functions apply to each block."""
        if (measuring := self.measuring) is not None:
            return measuring
        return work_of(
            self.aggregation,
            factors=self.multipliers,
            noise=None if self.sigma is None else Noise("", self.sigma),
            has_base=self.base_model is not None,
            deltas=self.base_model is not None and self.base_model.content == DELTAS,
            patches=self.patch is not None,
            has_residual=self.has_residual,
            streams=len(self.secure.streams) if self.secure else None,
        )

    @cached_property
    def treated(self) -> Treated:
        """The runs of this revision's tasks, with their treatments."""
        if self.secure is not None:  # the width of its words marks a statistic
            return Treated(self.layout.runs)
        has_base = self.base_model is not None
        has_noise = self.sigma is not None
        borders = self.patch_layout.borders if self.patch_layout else ()
        return treated(
            self.layout,
            self.work,
            has_base=has_base,
            has_noise=has_noise,
            freezes_integers=self.freezes_integers,
            borders=borders,
            stale=self.stale,
            measures_statistics=not self.aggregation.needs_gram,
        )

    @cached_property
    def sites(self) -> Sites | None:
        """The facts that a user's function needs. None without one, and in a measurement pass."""
        function = self.method.custom
        if function is None or self.measuring:
            return None
        sites = Sites(tuple(participant.site or "" for participant in self.sources))
        if "metrics" in function.needs:
            metrics = tuple(dict(participant.metrics) for participant in self.sources)
            sites = replace(sites, metrics=metrics)
        if self.aggregation.needs_gram:
            norms = tuple(participant.squared_norm or 0.0 for participant in self.sources)
            sites = replace(sites, squared_norms=norms, distances=self.distances or ())
        return sites

    @cached_property
    def factors(self) -> tuple[float, ...] | None:
        """The sources' clipping factors. None without clipping, or until norms are measured."""
        if self.max_norm is None or self.measuring is not None:
            return None
        return tuple(
            factor(participant.squared_norm or 0.0, self.max_norm) for participant in self.sources
        )

    @cached_property
    def stale(self) -> tuple[bool, ...]:
        """Whether each source is treated as stale. A measurement treats all of them alike."""
        return tuple(
            participant.staleness > 0 and self.measuring is None for participant in self.sources
        )

    @cached_property
    def multipliers(self) -> tuple[float, ...] | None:
        """Each source's clipping factor times its discount, or None if neither applies."""
        if not any(self.stale):
            return self.factors
        clipping = self.factors or (1.0,) * len(self.sources)
        return tuple(
            own * participant.discount
            for own, participant in zip(clipping, self.sources, strict=True)
        )

    @property
    def allows_site_record(self) -> bool:
        """Whether a series may store each member's own values of this round."""
        # Sites that rely on secure aggregation or noise have agreed to publish at most the means.
        return bool(self.members) and self.secure is None and self.noise_multiplier is None

    @property
    def sigma(self) -> float | None:
        """Standard deviation of the noise on the mean, or None without noise."""
        if self.noise_multiplier is None or self.max_norm is None:
            return None
        return noise.sigma(self.noise_multiplier, self.max_norm, len(self.sources))

    def noise(self, secret: bytes) -> Noise | None:
        """Derive this revision's noise, or return None if it adds none."""
        if self.sigma is None or self._noise_identity is None:
            return None
        return noise.keyed(secret, self._noise_identity, self.sigma)

    @cached_property
    def _noise_identity(self) -> bytes | None:
        """Cached because it is as large as the layout and every task needs it."""
        if self.noise_multiplier is None or self.max_norm is None:
            return None
        return noise.identity(
            (
                (participant.key, participant.etag, participant.version_id)
                for participant in self.sources
            ),
            self.base_model.pinned.object.etag if self.base_model else None,
            self.base_model.content if self.base_model else DELTAS,
            self.layout.read_back.to_json(),
            self.max_norm,
            self.noise_multiplier,
            [participant.discount for participant in self.sources],
        )

    @cached_property
    def sources(self) -> tuple[Participant, ...]:
        """The participants whose updates are read, in the order of a task's sources."""
        return tuple(participant for participant in self.participants if participant.is_chosen)

    @property
    def total_weight(self) -> int:
        """The divisor of the weighted sum. Discounts do not reduce it."""
        return sum(participant.weight for participant in self.sources)

    @property
    def vectors(self) -> tuple[StateVector, ...]:
        """The state vectors that are written with the model. A patch's residual is the last."""
        return self.base_model.vectors if self.base_model else ()

    @property
    def has_residual(self) -> bool:
        """Whether the round keeps what its patch leaves out."""
        return any(vector.name == RESIDUAL for vector in self.vectors)

    @property
    def patch(self) -> PatchOutput | None:
        """The patch that is written with the model, if any."""
        return self.base_model.patch if self.base_model else None

    @cached_property
    def patch_layout(self) -> PatchLayout | None:
        """The layout of the patch. None without one, and in a measurement pass."""
        if self.patch is None or self.measuring:
            return None
        return PatchLayout(self.layout, self.patch.encoding)

    @cached_property
    def encodings(self) -> SpanTables:
        """The span tables of the sources."""
        return span_tables(participant.spans for participant in self.sources)

    @cached_property
    def masked(self) -> tuple[MaskedRange, ...]:
        """The tensors from which functions remove the streams. Empty unless the round is secure."""
        return masked_ranges(self.layout) if self.secure else ()

    @property
    def files(self) -> tuple[OutputFile, ...]:
        """The files of a multi-file output. Empty for a single file or a measurement pass."""
        return () if self.measuring else self.split

    def parts_before(self, part: int) -> int:
        """Return the number of parts in the files before the one that contains ``part``."""
        return self.files[file_at(self.files, part)].first_part - 1 if self.files else 0

    @property
    def bytes_to_read(self) -> int:
        """Total bytes that all functions read."""
        combined = self.layout.bytes_combined
        read = sum(participant.encoded_bytes or combined for participant in self.sources)
        if self.work.needs_base:
            read += combined if self.measuring else self.layout.size
        if not self.measuring:
            states = sum(vector.before is not None for vector in self.vectors)
            read += states * self.state_layout.size
        return read

    @property
    def uploads(self) -> dict[str, str]:
        """Upload IDs by key, in completion order: model or index last. Empty while measuring."""
        if self.measuring:
            return {}
        companions = {companion.key: companion.upload for companion in self.companions}
        files = {file.key: file.upload for file in self.split}
        return companions | files | {self.output_key: self.upload}

    def with_uploads(self, uploads: Mapping[str, str]) -> Plan:
        """Return the plan with the given upload ID for each output key."""
        if not uploads:
            return self
        base = self.base_model and self.base_model.with_each("upload", uploads)
        split = tuple(file._replace(upload=uploads[file.key]) for file in self.split)
        return replace(self, upload=uploads[self.output_key], base_model=base, split=split)

    def with_file_parts(self, cuts: Iterable[Sequence[PlannedPart]]) -> Plan:
        """Return the plan with the given parts for each file, numbered consecutively across files."""
        parts: list[PlannedPart] = []
        files = []
        for file, own in zip(self.files, cuts, strict=True):
            files.append(file._replace(first_part=len(parts) + 1))
            parts += [
                part._replace(number=number) for number, part in enumerate(own, len(parts) + 1)
            ]
        return replace(self, parts=tuple(parts), split=tuple(files))

    @cached_property
    def outputs(self) -> tuple[OutputPlan, ...]:
        """The model's files, the state vectors and the patch. Empty in a measurement pass."""
        if self.measuring:
            return ()
        layout = self.layout
        outputs = list[OutputPlan]()

        def add(
            kind: OutputKind,
            stored: OutputFile | StateVector | PatchOutput,
            parts: tuple[PlannedPart, ...],
            build_layout: Callable[[], TensorLayout],
            name: str = "",
        ) -> None:
            destination = stored.key, stored.upload, stored.header_length
            outputs.append(OutputPlan(kind, len(outputs), *destination, parts, build_layout, name))

        if not self.files:
            whole = OutputFile(
                self.output_key, len(layout.tensors), self.upload, self.header_length
            )
            add(OutputKind.MODEL, whole, self.parts, lambda: layout)
        borders = pairwise([*(file.first_part - 1 for file in self.files), len(self.parts)])
        for index, (first, end) in enumerate(borders):
            own = partial(file_layout, layout, self.files, index)
            add(OutputKind.MODEL, self.files[index], self.parts[first:end], own)
        if self.vectors:
            parts = mapped(self.parts, StateIndex(layout.runs).at)
            shared = cache(partial(state_layout, layout))
            for vector in self.vectors:
                add(OutputKind.STATE, vector, parts, shared, vector.name)
        if self.patch and (patch := self.patch_layout):
            add(OutputKind.PATCH, self.patch, mapped(self.parts, patch.at), patch.stored)
        return tuple(outputs)

    def outputs_of(self, kind: OutputKind) -> list[OutputPlan]:
        """Return the outputs of one kind."""
        return [output for output in self.outputs if output.kind is kind]

    def model_file(self, part: int) -> OutputPlan:
        """Return the file of the model that contains a plan-wide part number."""
        return self.outputs[file_at(self.files, part) if self.files else 0]

    @cached_property
    def state_layout(self) -> TensorLayout:
        """The layout of each state vector."""
        return state_layout(self.layout)

    def shard_parts(self, shard: int) -> tuple[PlannedPart, ...]:
        """Return the parts of one shard, in order."""
        first, last = self.shards[shard]
        return self.parts[first - 1 : last]

    @cached_property
    def tasks(self) -> Tasks:
        """The contents of the shards' tasks, for estimating their size."""
        output_keys = []
        if not self.measuring:
            output_keys.append(self.files[0].key if self.files else self.output_key)
            output_keys.extend(companion.key for companion in self.companions)
        file_sizes = (
            file_layout(self.layout, self.files, index).size for index in range(len(self.files))
        )
        return Tasks(
            keys=[
                *(stored.key for participant in self.sources for stored in participant.objects),
                *(pinned.object.key for pinned in self._before),
            ],
            output_keys=output_keys,
            extents=[
                *(participant.extents for participant in self.sources),
                *(pinned.extents for pinned in self._before),
            ],
            runs=self.treated.runs,
            size=self.layout.size,
            header_bytes=self.header_length,
            method=self.work,
            sources=len(self.sources),
            encodings=self.encodings,
            patch=self._patch_parts(),
            masked=self.masked,
            omits_unread_files=self.sizing.omits_unread_files,
            streams=len(self.secure.streams) if self.secure else 0,
            largest_file=max(file_sizes, default=None),
        )

    def _patch_parts(self) -> PatchParts | None:
        if self.patch_layout is None:
            return None
        return PatchParts(self.patch_layout.spans, self.parts, self.longest_parts)

    @property
    def _before(self) -> tuple[PinnedInput, ...]:
        if self.base_model is None or not self.work.needs_base:
            return ()
        return (self.base_model.pinned,) if self.measuring else self.base_model.read

    @property
    def aggregation(self) -> AggregationMethod:
        """The registered implementation of the method."""
        return method_of(self.method.name, self.method.custom)

    @cached_property
    def task_bytes(self) -> int:
        """The memory estimate for the largest task."""
        shards = [self.shard_parts(number) for number in range(len(self.shards))]
        return self.tasks.heaviest(
            [(parts[0].start, parts[-1].end) for parts in shards], [len(parts) for parts in shards]
        ).memory_bytes

    def fitted(self, memory_mib: int) -> memory.Sizing | None:
        """Lower the sizing to fit a memory cap, or return None if its parts are too large.

        Parts that were planned for temporary files stay in memory if the cap allows that. Raising
        the cap thus rescues a round whose functions have no disk.
        """
        footprint = self.tasks.footprint(self.task_bytes)
        in_memory = replace(self.sizing, has_parts_in_files=False)
        return footprint.fit(in_memory, memory_mib) or footprint.fit(self.sizing, memory_mib)

    def disk_mib(self, memory_mib: int) -> int:
        """Return the disk space that a function with this memory cap needs, which is usually 0."""
        if not self.sizing.has_parts_in_files:
            return 0
        sizing = self.fitted(memory_mib) or self.sizing
        if not sizing.has_parts_in_files:
            return 0
        return ceil(sum(self.longest_parts) / memory.MIB)

    @cached_property
    def longest_parts(self) -> tuple[int, ...]:
        """The size of the longest part of the model, and of each other output."""
        files = self.outputs_of(OutputKind.MODEL)
        model = max((max(file.sizes) for file in files), default=0)
        return (model, *(max(output.sizes) for output in self.outputs[len(files) :]))

    @property
    def memory_mib_without_files(self) -> int:
        """The memory cap to advise instead of a temporary file. It leaves room for long reads."""
        least = self.tasks.footprint(self.task_bytes).least_memory(self.sizing.part_bytes)
        return least + memory.HEADROOM_MIB

    def with_second_buffer(self, sizing: memory.Sizing, memory_mib: int) -> memory.Sizing:
        """Add a second part buffer for a task of several parts, if it helps and fits."""
        return self.tasks.with_second_buffer(sizing, self.task_bytes, memory_mib)

    def lowered(self, sizing: memory.Sizing, steps: int) -> memory.Sizing | None:
        """Lower a sizing by ``steps``, or return None below the method's minimum range."""
        return memory.lower(sizing, steps, self.work)

    def header(self, output: OutputPlan) -> bytes:
        """Build the header of an output, from the plan alone."""
        return padded(self._header(output, self.digest), output.header_length)

    def index(self) -> bytes:
        """Build the index of a multi-file output, from the plan alone."""
        metadata = output_metadata(self._tag(self.digest), self.total_weight)
        return index_text(self.layout, self.files, metadata)

    def _tag(self, digest: str) -> str:
        return f"{self.round}/{self.revision}/{digest}"

    def _header(self, output: OutputPlan, digest: str) -> bytes:
        metadata = self.metadata
        if output.kind is OutputKind.STATE:
            metadata = {VECTOR_METADATA: output.name}
        elif output.kind is OutputKind.PATCH and self.base_model and self.patch_layout:
            # Only equal parts pad the model's header, and a round with a patch has none.
            base = self.base_model.pinned.object
            model = self._header(self.model_file(1), digest)
            metadata = self.patch_layout.metadata(PatchTarget(base.key, base.etag, model))
        return output_header(output.layout, metadata, self._tag(digest), self.total_weight)

    def with_header_lengths(self) -> Plan:
        """Return the plan with the lengths of its outputs' headers filled in."""
        # The digest depends on these lengths, but its own length is fixed.
        lengths = {output.key: len(self._header(output, "0" * 64)) for output in self.outputs}
        return replace(
            self,
            header_length=max(lengths[file.key] for file in self.outputs_of(OutputKind.MODEL)),
            split=tuple(file._replace(header_length=lengths[file.key]) for file in self.files),
            base_model=self.base_model and self.base_model.with_each("header_length", lengths),
        )
