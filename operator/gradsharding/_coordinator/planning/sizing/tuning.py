"""Planning parameters that are not part of the round spec. None of them concerns timing."""

from dataclasses import dataclass

from gradsharding._coordinator.planning.sizing.memory import MIN_PART, Sizing


@dataclass(frozen=True, slots=True)
class Tuning:
    """Planning limits of a Round. Tests lower them to get several shards from small models."""

    min_part: int = MIN_PART
    """The store's minimum size for all parts but the last, in bytes."""

    max_listed: int = 50_000
    """Maximum objects listed under a round's prefix: five times the maximum number of updates."""

    max_plan_bytes: int = 60 << 20
    """Maximum size of a stored plan without its upload IDs. Whole-object reads stop at 64 MiB."""

    sizing: Sizing | None = None
    """A fixed sizing. None chooses it from the functions' memory and timeout."""

    slices: int | None = None
    """A fixed number of slices per part, in as many shards as allowed. None estimates the gain."""

    signature_bytes: int = 0
    """Length of a presigned URL without its key. 0 assumes one without a session token."""

    site_part_bytes: int | None = None
    """The largest part that sites upload, if their series limits it. Only estimates use it."""

    is_on_aws: bool = False
    """Whether sites upload to AWS S3 itself, in fewer parts. Only estimates use it."""

    allows_files: bool = True
    """Whether parts that exceed a function's memory may go to temporary files."""

    is_cautious: bool = False
    """Whether to refuse a round that fits only without its unread files, or with native kernels."""


DEFAULT = Tuning()
