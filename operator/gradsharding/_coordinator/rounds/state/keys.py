"""Object keys of a round. Its internal objects are stored under ``<output key>.round/<uid>/``."""

import re
from dataclasses import dataclass

from gradsharding._shared.documents.keys import INDEX_SUFFIX, MANIFEST_SUFFIX, ROUND_STORE_SUFFIX


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of round ``uid``, which writes the model ``output``.

    ``states`` are the keys that are committed with it: its state vectors, then its patch.
    """

    output: str
    uid: str
    states: tuple[str, ...] = ()

    @property
    def is_split(self) -> bool:
        """Whether the output is the index of several files."""
        return self.output.endswith(INDEX_SUFFIX)

    @property
    def files(self) -> str:
        """Key prefix of the files of a split output."""
        return f"{self.output.removesuffix(INDEX_SUFFIX)}-"

    def is_file(self, key: str) -> bool:
        """Return whether a key names a file of the split output, for any file count."""
        rest = key.removeprefix(self.files)
        return re.fullmatch(r"[0-9]{5}-of-[0-9]{5}\.safetensors", rest) is not None

    @property
    def outputs(self) -> tuple[str, ...]:
        """Keys of ``states``, then the model. Files of a split output are in the plan."""
        return (*self.states, self.output)

    @property
    def manifest(self) -> str:
        """Key of the commit record, next to the output."""
        return self.output + MANIFEST_SUFFIX

    @property
    def all_rounds(self) -> str:
        """Prefix of the round stores of every round that writes this output."""
        return self.output + ROUND_STORE_SUFFIX

    @property
    def folder(self) -> str:
        """Prefix of this round's store."""
        return f"{self.all_rounds}{self.uid}/"

    @property
    def deadline(self) -> str:
        """Key of the collection deadline, which only a round of a series stores."""
        return f"{self.folder}deadline.json"

    @property
    def warned(self) -> str:
        """Key of the members that the plan's warnings concern, if there are any."""
        return f"{self.folder}warned.json"

    def plan(self, revision: int) -> str:
        """Return the key of a revision's plan."""
        return f"{self.folder}{revision}/plan.json"

    def header(self, revision: int, output: int = 0) -> str:
        """Return the key of an output's header. Numbers above 0 denote the other outputs."""
        return f"{self.folder}{revision}/header{output or ''}"

    def outcome(self, revision: int) -> str:
        """Return the key of a revision's outcome."""
        return f"{self.folder}{revision}/outcome.json"

    def records(self, revision: int) -> str:
        """Return the key prefix of a revision's records."""
        return f"{self.folder}{revision}/shards/"

    def record(self, revision: int, shard: int, first_part: int) -> str:
        """Return the record key of the invocation of ``shard`` that starts at ``first_part``."""
        return f"{self.records(revision)}{shard}/{first_part}.json"

    def slices(self, revision: int) -> str:
        """Return the key prefix of a revision's slices."""
        return f"{self.folder}{revision}/slices/"

    def revision_of(self, key: str) -> int | None:
        """Return the revision that a key belongs to, or None if it is not in this round's store."""
        match = (
            re.match(r"([1-9][0-9]{0,8})/", key[len(self.folder) :])
            if key.startswith(self.folder)
            else None
        )
        return int(match.group(1)) if match else None
