"""Keep the fingerprints of a trial's functions in its folder, with the rounds that they served."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from gradsharding._site.model_files.filesystem import replacing
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.fingerprints.fingerprint import Fingerprint
from gradsharding._tools.trials.folder import TrialFolder

TRAIN = "train"
COMMAND = "command"
"""The role of what only a finished trial must repeat."""


@dataclass(frozen=True, slots=True)
class Version:
    """The functions from one round on, by their role, such as ``train``."""

    from_round: int
    functions: dict[str, Fingerprint]


def read_versions(folder: TrialFolder) -> list[Version]:
    """Return the versions in order. Earlier releases recorded none. Raises UsageError."""
    if not folder.functions.exists():
        return []
    try:
        return [_parse(version) for version in json.loads(folder.functions.read_bytes())]
    except ValueError, TypeError, KeyError, AttributeError:
        raise UsageError(
            f"{folder.functions} is damaged. Delete it to continue without noticing whether the "
            "functions have changed."
        ) from None


def add_version(folder: TrialFolder, earlier: Sequence[Version], new: Version) -> None:
    """Record a version, in place of any that has completed no round."""
    kept = [version for version in earlier if version.from_round < new.from_round]
    with replacing(folder.functions) as file:
        file.write(json.dumps([asdict(version) for version in (*kept, new)]).encode())


def _parse(version: dict[str, object]) -> Version:
    match version:
        case {"from_round": int(from_round), "functions": dict(functions)}:
            fingerprints = {
                role: Fingerprint(dict(stored["parts"]), dict(stored.get("full_parts", {})))
                for role, stored in functions.items()
            }
            return Version(from_round, fingerprints)
    raise ValueError(version)
