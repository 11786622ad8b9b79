"""Notice a pattern of ``save_update`` that matches nothing, since a typo in ``exclude`` leaks."""

from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from functools import cache
from itertools import pairwise

from gradsharding._site.model_files.left_out import warn
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed, quoted

_LISTED_NAMES = 10
_warn_once = cache(warn)


def check_patterns(
    names: Collection[str], include: Sequence[str], exclude: Sequence[str], *, is_model: bool
) -> None:
    """Raise UpdateError for a model. A mapping or tree may rightly lack tensors, so it only warns."""
    for pattern in (*exclude, *include):
        if not names or any(fnmatchcase(name, pattern) for name in names):
            continue
        shown = sorted({name.removesuffix(".") for name in names})
        # By shared pairs of letters, because difflib would take longer than saving the update.
        pairs = set(pairwise(pattern))
        closest = sorted(shown, key=lambda name: -len(pairs.intersection(pairwise(name))))
        fact = (
            f"{quoted(pattern)} matches no tensors. The names are {listed(closest, _LISTED_NAMES)}"
        )
        if is_model:
            raise UpdateError(f"the pattern {fact}: correct or remove it")
        _warn_once(
            WarningCode.PATTERN_UNMATCHED, f"the pattern {fact}. If it is a typo, correct it."
        )
