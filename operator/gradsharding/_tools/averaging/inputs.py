"""Lay out the inputs as the updates of a round, and validate them with its collector.

Each input gets a numbered folder. Key order, which is summation order, thus equals argument order,
and inputs with equal names cannot collide. A base model is the only update of its own prefix.
"""

import glob
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.rounds.checks.magnitudes import IF_INTENDED
from gradsharding._coordinator.rounds.collection.collect import Collector, UpdateRules
from gradsharding._coordinator.rounds.collection.config_files import CONFIGS
from gradsharding._coordinator.rounds.reading.candidates import CandidateReader, find_candidates
from gradsharding._coordinator.rounds.reading.collected import Collected, Update
from gradsharding._coordinator.rounds.reading.headers import Headers
from gradsharding._coordinator.rounds.reading.update_reader import OpenedModel, UpdateReader
from gradsharding._shared.store import Bucket
from gradsharding._site.transport.sources.conversion import (
    converted,
    listed_files,
    needs_conversion,
    split_selection,
)
from gradsharding._site.transport.sources.model_folder import files_below, find_model
from gradsharding._tools.averaging.bucket import InputBucket
from gradsharding._tools.averaging.relatedness import (
    STATE_WEIGHTS,
    evident_content,
    is_tokenizer_file,
)
from gradsharding._tools.averaging.stored_model import StoredModel, dispensable_tensors
from gradsharding.api.sections import TensorsSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import (
    HEADER_LIMIT,
    UpdateHeader,
    foreign,
    format_of,
    npy,
    quoted,
    suffixes,
)
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.encoding import not_a_model
from gradsharding.formats.metadata.pooling import POOLING_CONFIG, POOLING_GLOB
from gradsharding.formats.model_config import CONFIG_FILES
from gradsharding.formats.names import INDEX_NAME, incomplete_reason, is_index
from gradsharding.formats.selection import NOTHING_SELECTED
from gradsharding_reducer.presence import is_file

UPDATES = "gradsharding-inputs/"
BASE = "gradsharding-base/"
CONFIG_FROM = "gradsharding-config/"
S3 = "s3://"

_BASE_FOLDER = f"{BASE}0/"
_COMPARED = "gradsharding-compared/"
_KEY = re.compile(
    rf"(?:{UPDATES}([0-9]{{5}})/|{_BASE_FOLDER})(model\.safetensors(?:\.index\.json)?|model\.npy)?"
)
_EXCLUDE_FIELD = re.compile(r"(spec\.)?updates\.tensors\.exclude")
_UPDATE_NAME = re.compile(r"'([0-9]{5})/model'")
"""A round's name for the update in a numbered folder."""


class Inputs:
    """The checkpoints to aggregate and an optional ``base``, by path or ``s3://`` URL.

    ``cleanup`` owns the temporary files of converted inputs. The constructor raises UpdateError
    and StoreError.

    Attributes:
        bucket: The inputs under UPDATES, the base under BASE, and the first folder with a config,
            starting with the base, under CONFIG_FROM.
        has_config: Whether there is such a folder.
        weights_names: The file names of the inputs' weights.
        warnings: What folders and conversions leave out.
    """

    def __init__(
        self,
        names: Sequence[str],
        open_bucket: Callable[[str], Bucket],
        cleanup: ExitStack,
        base: str | None = None,
    ) -> None:
        self.bucket = InputBucket()
        self.has_config = False
        self.warnings: list[ModelWarning] = []
        self._names = names
        self._base = base
        self._cleanup = cleanup
        self.weights_names: list[str] = []
        self._sources: set[Path] = set()
        folders = {} if base is None else {_BASE_FOLDER: base}
        folders |= {_folder(number): name for number, name in enumerate(names)}
        self._folders = folders
        self._files: dict[str, dict[str, str]] = {folder: {} for folder in folders}
        """The keys of the config and tokenizer files that are compared, by folder and name."""
        for folder, name in folders.items():
            try:
                if name.startswith(S3):
                    self._add_remote(folder, name, open_bucket)
                else:
                    self._add_local(folder, Path(name))
            except UpdateError as error:
                raise UpdateError(f"{name}: {error}") from None
            except (FileNotFoundError, PermissionError, NotADirectoryError) as error:
                raise UpdateError(f"{error.filename or name}: {error.strerror}") from None

    @property
    def paths(self) -> set[Path]:
        """The local files that are read, including those that were converted."""
        return self._sources | self.bucket.paths

    @property
    def names(self) -> Sequence[str]:
        """The inputs as the user gave them, in summation order."""
        return self._names

    def named(self, message: str) -> str:
        """Replace the keys in a round's message with the names of the inputs."""

        def name(match: re.Match[str]) -> str:
            given = self._names[int(match[1])] if match[1] else self._base or ""
            return given if match[2] else f"{given.rstrip('/')}/"

        def quoted_name(match: re.Match[str]) -> str:
            number = int(match[1])
            return quoted(self._names[number]) if number < len(self._names) else match[0]

        message = _UPDATE_NAME.sub(quoted_name, message)
        named = _KEY.sub(name, message).replace(
            "spec.updates.content is Deltas: save it with as_delta",
            f"with a base the inputs are taken for deltas. If all are whole models, {STATE_WEIGHTS}",
        )
        named = named.replace(IF_INTENDED, "leave their tensors out with --exclude")
        named = _EXCLUDE_FIELD.sub("--exclude (in Python, exclude)", named)
        named = named.replace(NOTHING_SELECTED, "every tensor is excluded: use narrower patterns")
        return named.replace("spec.updates.content", "the content")

    def evident_content(self) -> str | None:
        """Return what the inputs of a base certainly hold, or None. Raises StoreError."""
        models = self._unmatched_models()
        if len(models) != len(self._folders):
            return None  # ``collect`` says what is wrong
        base, *inputs = models
        return evident_content(inputs, base)

    def collect(self, spec: RoundSpec) -> tuple[Collected, Collected | None]:
        """Validate the headers of the inputs, and of the base if there is one.

        Raises UpdateError unless each is exactly one valid update, and StoreError.
        """
        try:
            return self._collect(spec)
        except UpdateError:
            models = self._unmatched_models()
            selection = Selection.asked(spec) or Selection()
            if not (omitted := dispensable_tensors(models, selection) if models else ()):
                raise
        tensors = TensorsSpec(exclude=(*selection.exclude, *map(glob.escape, sorted(omitted))))
        return self._collect(replace(spec, updates=replace(spec.updates, tensors=tensors)))

    def unused_pattern_warnings(self, spec: RoundSpec) -> list[ModelWarning]:
        """Warn about excluded patterns that match nothing. Raises StoreError."""
        if spec.updates.tensors is None:
            return []
        names = {name for model in self._unmatched_models() for name in model.tensors()}
        unused = [
            pattern
            for pattern in spec.updates.tensors.exclude
            if not any(fnmatchcase(name, pattern) for name in names)
        ]
        message = (
            f"the excluded {listed(unused)} matches no tensor. A pattern must match the whole "
            "name, as in '*.bias'"
        )
        return [ModelWarning(WarningCode.SUSPICIOUS_SETTING, message)] if unused else []

    def model(self, update: Update) -> StoredModel:
        """Give access to the contents of an accepted input or base."""
        return self._model(update.header, [file.key for file in update.files] or [update.key])

    def _model(self, header: UpdateHeader, keys: Sequence[str]) -> StoredModel:
        folder = "/".join(keys[0].split("/")[:2]) + "/"
        return StoredModel(self._folders[folder], self.bucket, header, keys, self._files[folder])

    def _unmatched_models(self) -> list[StoredModel]:
        """Read the headers without comparing them. Returns nothing if one is invalid."""
        bucket = self.bucket.as_bucket()
        reader = CandidateReader(bucket, Headers(), None, HEADER_LIMIT, lambda _: nullcontext())
        models = []
        for prefix in (BASE, UPDATES):
            for candidate in find_candidates(bucket.list(prefix), prefix)[0]:
                try:
                    info, header, files = reader.read(reader.with_index(candidate))
                except UpdateError:
                    return []
                models.append(self._model(header, [file.key for file in files or (info,)]))
        return models

    def _collect(self, spec: RoundSpec) -> tuple[Collected, Collected | None]:
        bucket = self.bucket.as_bucket()
        base = opened = None
        if self._base is not None:
            base = Collector(
                bucket, BASE, "Uniform", UpdateRules(selection=Selection.asked(spec))
            ).collect()
            self._check(base, {_BASE_FOLDER: self._base})
            if why := not_a_model(base.accepted[0].update.header):
                raise UpdateError(f"{self._base} cannot be the base: {why}")
            start = base.accepted[0].update
            objects = start.files or (UpdateObject(start.key, start.etag),)
            opened = OpenedModel(start.header, UpdateReader(bucket, objects))
        if base is None or start.config is None:  # the first input's config has no authority
            spec = replace(spec, output=replace(spec.output, config_from=None))
        collector = Collector.of(bucket, spec, max_alphas=None)
        collected = collector.collect(base.layout if base else None, base=opened)
        self._check(collected, {_folder(number): name for number, name in enumerate(self._names)})
        return collected, base

    def _check(self, collected: Collected, folders: Mapping[str, str]) -> None:
        if collected.rejected:
            first = collected.rejected[0]
            tie = collected.disagreement
            raise UpdateError(self.named(str(tie) if tie else f"{first.key}: {first.reason}"))
        length = len(next(iter(folders)))
        counts = Counter(accepted.update.key[:length] for accepted in collected.accepted)
        for folder, name in folders.items():
            if (count := counts[folder]) != 1:
                raise UpdateError(
                    f"{name}: expected one model in {suffixes()} format, found {count}: specify "
                    "the model's own file or folder, and download other formats first"
                )

    def _add_local(self, folder: str, path: Path) -> None:
        weights = path
        if path.is_dir():
            model = find_model(path)
            weights = model.weights
            self._warn(path, model.warnings)
            for name in CONFIG_FILES:
                if is_file(path / name):
                    self.bucket.add_file(folder + name, path / name)
            for file in (*path.iterdir(), *path.glob(POOLING_GLOB)):
                name = file.relative_to(path).as_posix()
                if _is_compared(name) and is_file(file):
                    self._files[folder][name] = key = _COMPARED + folder + name
                    self.bucket.add_file(key, file)
            if not self.has_config and any(is_file(path / name) for name in CONFIGS):
                self._add_local_config(path)
        self.weights_names.append(weights.name)
        is_converted = needs_conversion(weights)
        file = split_selection(weights)[0]
        if not is_file(file):
            raise UpdateError("not a regular file" if file.exists() else "no such file or folder")
        self._sources.add(file)
        if is_converted:
            weights, left_out = self._cleanup.enter_context(converted(weights, None))
            self._warn(path, left_out)
        if ".safetensors" in weights.name and weights.suffix == ".json":
            self.bucket.add_file(folder + INDEX_NAME, weights)
            pieces = listed_files(weights)
            for piece in weights.parent.iterdir():
                if piece.name in pieces:
                    foreign.check_file(piece)
                    self.bucket.add_file(folder + piece.name, piece)
            return
        if (why := incomplete_reason(weights.name)) is not None:
            raise why
        with weights.open("rb") as opened:
            is_npy = weights.suffix == ".npy" or opened.read(6) == npy.MAGIC
        self.bucket.add_file(folder + ("model.npy" if is_npy else "model.safetensors"), weights)

    def _add_local_config(self, root: Path) -> None:
        self.has_config = True
        for name, path in files_below(root).items():
            if path.is_file():
                self.bucket.add_file(CONFIG_FROM + name, path)

    def _add_remote(self, folder: str, url: str, open_bucket: Callable[[str], Bucket]) -> None:
        name, _, key = url.removeprefix(S3).partition("/")
        if not name or not key:
            raise UpdateError("expected s3://BUCKET/KEY or s3://BUCKET/FOLDER/")
        bucket = open_bucket(name)
        if is_index(key):
            key = key[: key.rfind("/") + 1]
        elif not key.endswith("/"):
            if (info := bucket.stat(key)) is not None:
                if (why := incomplete_reason(key)) is not None:
                    raise why
                if format_of(key) is None:
                    raise UpdateError(f"an object must end with {suffixes()}: download it first")
                self.weights_names.append(key.rpartition("/")[2])
                self.bucket.add_object(f"{folder}model.{key.rpartition('.')[2]}", bucket, info)
                return
            key += "/"
        found = {info.key.removeprefix(key): info for info in bucket.list(key, DEFAULT.max_listed)}
        if not found:
            raise UpdateError("no such object or folder")
        self.weights_names += [name for name in found if ".safetensors" in name]
        is_config_source = not self.has_config and any(name in found for name in CONFIGS)
        self.has_config |= is_config_source
        for name, info in found.items():
            self.bucket.add_object(folder + name, bucket, info)
            if _is_compared(name):
                self._files[folder][name] = folder + name
            if is_config_source:
                self.bucket.add_object(CONFIG_FROM + name, bucket, info)

    def _warn(self, path: Path, warnings: Sequence[ModelWarning]) -> None:
        self.warnings += [
            ModelWarning(warning.code, f"{path}: {warning.message}") for warning in warnings
        ]


def _is_compared(name: str) -> bool:
    if POOLING_CONFIG.fullmatch(name):
        return True
    is_visible = "/" not in name and not name.startswith(".")
    return is_visible and (name in CONFIG_FILES or is_tokenizer_file(name))


def _folder(number: int) -> str:
    return f"{UPDATES}{number:05}/"
