"""Average checkpoints into a local file or folder."""

import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from gradsharding._shared.store import Bucket
from gradsharding._tools.averaging.destination import LocalDestination
from gradsharding._tools.averaging.inputs import S3, Inputs
from gradsharding._tools.averaging.job import Job
from gradsharding._tools.averaging.settings import integer_weights, round_of
from gradsharding._tools.custom_methods.function_source import source_of
from gradsharding._tools.custom_methods.method_file import Reference, declare, is_reference
from gradsharding._tools.session.arguments import (
    UsageError,
    check_callback,
    check_text,
    require_posix,
)
from gradsharding._tools.session.store_options import StoreOptions
from gradsharding.api import validation
from gradsharding.api.fields import describe_value
from gradsharding.errors import ModelWarning, ResourceError
from gradsharding_reducer.methods.custom import Custom
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from types import FunctionType


@dataclass(frozen=True, slots=True)
class AverageResult:
    """The output of `average`.

    Attributes:
        output: The file or folder that was written.
        method: The aggregation method.
        inputs: The inputs, in summation order.
        weights: The integer weight of each input.
        used: The inputs in the result. Only Krum, MultiKrum and Bulyan leave any out.
        tensors: The number of tensors.
        bytes: The size of the tensors' data.
        seconds: The duration of the call.
        warnings: Files that were left out, and other findings.
    """

    output: Path
    method: str
    inputs: tuple[str, ...]
    weights: tuple[int, ...]
    used: tuple[str, ...]
    tensors: int
    bytes: int
    seconds: float
    warnings: tuple[ModelWarning, ...]


@dataclass(frozen=True, slots=True)
class AverageRequest:
    """What to average, and how. The fields are the arguments of `average`, not yet validated."""

    inputs: list[str]
    weights: list[object] | None = None
    method: Reference = "FedAvg"
    parameters: Mapping[str, object] = field(default_factory=dict)
    base: str | None = None
    content: str | None = None
    assumes_deltas: bool = True
    """Whether inputs of unknown content are added to the base, as released calls expect."""
    exclude: Sequence[object] = ()


def average(
    inputs: Iterable[str | os.PathLike[str]],
    output: str | os.PathLike[str],
    *,
    weights: Iterable[float | str] | None = None,
    base: str | os.PathLike[str] | None = None,
    content: str | None = None,
    method: Reference | Callable[..., object] = "FedAvg",
    parameters: Mapping[str, int | float | str] | None = None,
    exclude: Iterable[str] = (),
    overwrite: bool = False,
    endpoint: str | None = None,
    region: str | None = None,
    profile: str | None = None,
    progress: Callable[[int, int], object] | None = None,
) -> AverageResult:
    """Average checkpoints into a `.safetensors` file or a model folder.

    The tensors are bit-identical to those of a round with the same inputs in the same order. After
    an error or KeyboardInterrupt, nothing is written. Requires only the `cli` extra.

    Args:
        inputs: Files or model folders that `client.upload` accepts, or `s3://` URLs of objects or
            folders. They are summed in this order.
        output: A path ending in `.safetensors`, or else a folder, which also gets the config and
            tokenizer files of the first input that has them.
        weights: One positive number per input. Only their ratio matters. Defaults to uniform.
        base: The model that training started from, in any form that an input may have. The output
            is the base plus the aggregate of the deltas, in its dtypes and with its config files.
        content: With `base`, `Weights` if the inputs are whole checkpoints, or `Deltas`. Your own
            method and the server optimizers recognize checkpoints by the metadata key
            `gradsharding.content`, or because they are close to the base. Other inputs count as
            deltas, but a function object needs `content` then.
        method: Any aggregation method, or your own function: itself, `FILE.py` or
            `FILE.py:FUNCTION`. It runs in this process. Such a function or a server optimizer
            needs `base`, and takes one step from zero state.
        parameters: The method's parameters, such as `{"beta": 0.1}`.
        exclude: Glob patterns of the tensors that the output omits, even if `base` has them.
        overwrite: Replace an existing output. A folder with unrelated files is never replaced.
        endpoint: The store's URL for `s3://` inputs. Defaults to the AWS configuration.
        region: The store's region. Defaults to the AWS configuration.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        progress: Called on the calling thread with (bytes_read, total_bytes). The count restarts
            for the second pass of a method that selects inputs.

    Returns:
        A description of the output, with any warnings.

    Raises:
        UsageError: An argument is invalid, or the output exists or overlaps an input.
        UpdateError: An input is missing, invalid or incompatible, as one with another tokenizer is.
            The message names it. A custom method's failure raises this too.
        StoreError: An `s3://` input cannot be read.
        OSError: The output cannot be written, for example because the disk is full.
    """
    require_posix("average")
    check_callback("progress", progress)
    request = AverageRequest(
        [_path_text("each input", source) for source in _listed("inputs", inputs)],
        None if weights is None else _listed("weights", weights),
        parameters={} if parameters is None else parameters,
        base=None if base is None else _path_text("base", base),
        content=content,
        assumes_deltas=not callable(method),
        exclude=_listed("exclude", exclude),
    )
    destination = LocalDestination(
        _path_text("output", output), overwrite=overwrite, flag="overwrite=True"
    )
    open_bucket = bucket_opener(StoreOptions(profile, endpoint, region))
    with _as_reference(method) as reference:
        request = replace(request, method=reference)
        return execute_average(request, destination, open_bucket, progress or (lambda *_: None))


def execute_average(
    request: AverageRequest,
    destination: LocalDestination,
    open_bucket: Callable[[str], Bucket],
    progress: Callable[[int, int], object],
) -> AverageResult:
    """Average for the SDK or the CLI. Raises the errors of ``average``."""
    started = time.monotonic()
    names = request.inputs
    base = request.base
    if not isinstance(request.parameters, Mapping):
        raise UsageError(f"parameters must be a mapping, not {describe_value(request.parameters)}.")
    paths = names if base is None else [*names, base]
    if "" in paths:
        raise UsageError("an input is an empty string. Specify a path or an s3:// URL.")
    _check_content(request)
    method = cast("str", request.method)
    parameters = request.parameters
    method_file = None
    function = None
    slips: tuple[ModelWarning, ...] = ()
    try:
        if is_reference(method):
            from gradsharding._tools.custom_methods.slips import find_slips  # loads numpy

            method_file, function = declare(method, parameters)
            slips = find_slips(function, method_file, user_orders_rows=True)
            method = Custom.name
            parameters = {}
        has_base = base is not None
        spec = round_of(
            len(names),
            method,
            parameters,
            has_base=has_base,
            function=function,
            exclude=request.exclude,
        )
        integers = integer_weights(request.weights, len(names), method)
    except ResourceError as error:
        raise UsageError(f"{error}.".replace("?.", "?")) from None
    destination.check_apart(name for name in paths if not name.startswith(S3))
    with ExitStack() as cleanup:
        inputs = Inputs(names, open_bucket, cleanup, base)
        destination.check_apart(inputs.paths)  # shards, and the targets of links
        content = request.content
        if content is None and spec.aggregation.implementation.needs_base:
            content = inputs.evident_content()
        job = Job(inputs, spec, integers, is_folder=destination.is_folder, content=content)
        if content is None and not request.assumes_deltas:
            raise UsageError(
                f'cannot tell what the inputs hold. Pass content="{WEIGHTS}" for whole '
                f'checkpoints, or content="{DELTAS}" for differences from the base.'
            )
        with destination.staging(job.files[0], job.supersedes) as folder:
            job.write(folder, progress, method_file)
    return AverageResult(
        output=destination.path,
        method=method,
        inputs=tuple(names),
        weights=tuple(integers),
        used=tuple(names[i] for i in job.used),
        tensors=len(job.plan.layout.tensors),
        bytes=job.plan.layout.size,
        seconds=time.monotonic() - started,
        warnings=(*job.warnings, *slips),
    )


def _check_content(request: AverageRequest) -> None:
    if request.content is None:
        return
    if request.content not in (WEIGHTS, DELTAS):
        raise UsageError(
            f"content must be {WEIGHTS} or {DELTAS}, not {describe_value(request.content)}."
        )
    if request.base is None:
        raise UsageError("content applies only with a base. Specify one, or omit content.")


@contextmanager
def _as_reference(method: Reference | Callable[..., object]) -> Iterator[Reference]:
    """Write a function to a temporary file, so that it is checked and run as in a round."""
    if not callable(method):
        yield method
        return
    try:
        # The file is never deployed, so it may have a copy of any helper.
        source = source_of(method, lambda _: True)
    except ResourceError as error:
        raise UsageError(f"{error}.") from None
    name = cast("FunctionType", method).__code__.co_name
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as temporary:
        path = Path(temporary, f"{name}.py")
        path.write_bytes(source.encode())
        yield f"{path}:{name}"


def bucket_opener(options: StoreOptions) -> Callable[[str], Bucket]:
    """Return a function that opens each bucket once. Credentials are looked up on first use."""
    check_text("endpoint", options.endpoint, validation.ENDPOINT)
    check_text("region", options.region)
    check_text("profile", options.profile)
    return cache(partial(_open_bucket, options))


def _open_bucket(options: StoreOptions, name: str) -> Bucket:
    # Local inputs should not wait for the S3 client to load.
    from gradsharding._shared.store.credentials import resolve_endpoint, resolve_region
    from gradsharding._shared.store.s3.s3_bucket import S3Bucket
    from gradsharding._tools.session.connections import certificates, credentials

    return S3Bucket.connect(
        options.endpoint or resolve_endpoint(options.profile),
        name,
        options.region or resolve_region(options.profile),
        credentials(options.profile),
        certificates(),
    )


def _listed(name: str, values: object) -> list[object]:
    if isinstance(values, str | bytes | Mapping | set) or not isinstance(values, Iterable):
        raise UsageError(f"{name} must be a list, not {describe_value(values)}.")
    return list(values)


def _path_text(name: str, value: object) -> str:
    if not isinstance(value, str | os.PathLike) or "\0" in os.fsdecode(value):
        raise UsageError(f"{name} must be a path, not {describe_value(value)}.")
    return os.fsdecode(value)
