"""Lay out the inputs as the updates of a round, and validate them with its collector.

Each input gets a numbered folder. Key order, which is summation order, thus equals argument order,
and inputs with equal names cannot collide. A base model is the only update of its own prefix.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding.averaging.bucket import InputBucket
from gradsharding.client.conversion import converted, listed_files, needs_conversion
from gradsharding.client.model_folder import find_model
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats import format_of, suffixes
from gradsharding.formats.encoding import not_a_model
from gradsharding.formats.model_config import CONFIG_FILES
from gradsharding.formats.names import INDEX_NAME, incomplete_reason, is_index
from gradsharding.planning.tuning import DEFAULT
from gradsharding.rounds.collect import Collector
from gradsharding.rounds.config_files import CONFIGS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import ExitStack

    from gradsharding.api.spec import RoundSpec
    from gradsharding.planning.layout import TensorLayout
    from gradsharding.rounds.collected import Accepted, Collected
    from gradsharding.store import Bucket

UPDATES = "gradsharding-inputs/"
BASE = "gradsharding-base/"
CONFIG_FROM = "gradsharding-config/"
S3 = "s3://"

_BASE_FOLDER = f"{BASE}0/"
_KEY = re.compile(
    rf"(?:{UPDATES}([0-9]{{5}})/|{_BASE_FOLDER})(model\.safetensors(?:\.index\.json)?|model\.npy)?"
)
_STEMS = ("adapter_model", "diffusion_pytorch_model")
"""The weights of PEFT and diffusers. Those of any other model are named ``model``."""


class Inputs:
    """The checkpoints to aggregate and an optional ``base``, by path or ``s3://`` URL.

    ``cleanup`` owns the temporary files of converted inputs. The constructor raises UpdateError
    and StoreError.

    Attributes:
        bucket: The inputs under UPDATES, the base under BASE, and the first folder with a config,
            starting with the base, under CONFIG_FROM.
        has_config: Whether there is such a folder.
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
        self._weights_names: list[str] = []
        folders = {} if base is None else {_BASE_FOLDER: base}
        folders |= {_folder(number): name for number, name in enumerate(names)}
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
    def stem(self) -> str:
        """The name under which the inputs' library looks for weights, without suffixes."""
        names = self._weights_names
        return next((one for one in _STEMS if any(n.startswith(one) for n in names)), "model")

    def named(self, message: str) -> str:
        """Replace the keys in a round's message with the names of the inputs."""

        def name(match: re.Match[str]) -> str:
            given = self._names[int(match[1])] if match[1] else self._base or ""
            return given if match[2] else f"{given.rstrip('/')}/"

        return _KEY.sub(name, message).replace(
            "spec.updates.content is Deltas", "with a base the inputs must be deltas"
        )

    def collect(self, spec: RoundSpec, base: TensorLayout | None = None) -> Collected:
        """Validate the headers. Raises UpdateError unless each input is exactly one valid update."""
        collected = Collector.of(self.bucket.as_bucket(), spec).collect(base)
        self._check(collected, {_folder(number): name for number, name in enumerate(self._names)})
        return collected

    def read_base(self) -> tuple[TensorLayout, Accepted] | None:
        """Validate the base's headers, if there is a base. Raises UpdateError."""
        if self._base is None:
            return None
        collected = Collector(self.bucket.as_bucket(), BASE, "Uniform").collect()
        self._check(collected, {_BASE_FOLDER: self._base})
        (base,) = collected.accepted
        if why := not_a_model(base.update.header):
            raise UpdateError(f"{self._base} cannot be the base: {why}")
        assert collected.layout is not None  # an update was accepted
        return collected.layout, base

    def _check(self, collected: Collected, folders: Mapping[str, str]) -> None:
        if collected.rejected:
            first, tie = collected.rejected[0], collected.disagreement
            raise UpdateError(self.named(str(tie) if tie else f"{first.key}: {first.reason}"))
        length = len(next(iter(folders)))
        counts = Counter(one.update.key[:length] for one in collected.accepted)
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
                if (path / name).is_file():
                    self.bucket.add_file(folder + name, path / name)
            if not self.has_config and any((path / name).is_file() for name in CONFIGS):
                self._add_local_config(path)
        self._weights_names.append(weights.name)
        is_converted = needs_conversion(weights)
        if not weights.is_file():
            raise UpdateError(
                "not a regular file" if weights.exists() else "no such file or folder"
            )
        if is_converted:
            weights, left_out = self._cleanup.enter_context(converted(weights, None))
            self._warn(path, left_out)
        if ".safetensors" in weights.name and weights.suffix == ".json":
            self.bucket.add_file(folder + INDEX_NAME, weights)
            listed = listed_files(weights)
            for piece in weights.parent.iterdir():
                if piece.name in listed:
                    self.bucket.add_file(folder + piece.name, piece)
            return
        if (why := incomplete_reason(weights.name)) is not None:
            raise why
        with weights.open("rb") as file:
            is_npy = weights.suffix == ".npy" or file.read(6) == b"\x93NUMPY"
        self.bucket.add_file(folder + ("model.npy" if is_npy else "model.safetensors"), weights)

    def _add_local_config(self, root: Path) -> None:
        self.has_config = True
        for parent, folders, names in os.walk(root):
            folders[:] = [name for name in folders if not name.startswith(".")]
            for path in (Path(parent, name) for name in names):
                if path.is_file():
                    self.bucket.add_file(CONFIG_FROM + path.relative_to(root).as_posix(), path)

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
                self._weights_names.append(key.rpartition("/")[2])
                self.bucket.add_object(f"{folder}model.{key.rpartition('.')[2]}", bucket, info)
                return
            key += "/"
        found = {one.key.removeprefix(key): one for one in bucket.list(key, DEFAULT.max_listed)}
        if not found:
            raise UpdateError("no such object or folder")
        self._weights_names += [name for name in found if ".safetensors" in name]
        is_config_source = not self.has_config and any(name in found for name in CONFIGS)
        self.has_config |= is_config_source
        for name, info in found.items():
            self.bucket.add_object(folder + name, bucket, info)
            if is_config_source:
                self.bucket.add_object(CONFIG_FROM + name, bucket, info)

    def _warn(self, path: Path, warnings: Sequence[ModelWarning]) -> None:
        self.warnings += [ModelWarning(one.code, f"{path}: {one.message}") for one in warnings]


def _folder(number: int) -> str:
    return f"{UPDATES}{number:05}/"
