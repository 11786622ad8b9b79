"""Give local reducers the file of a user's function, and check it before any site trains."""

from collections.abc import Callable
from pathlib import Path

from gradsharding._coordinator.platforms.base import Platform
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._tools.custom_methods.method_file import file_for, running_user_code
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import MethodError, MethodUnavailable


def with_method_file(
    platform: Platform,
    spec: RoundSpec,
    runtime: Runtime,
    on_printed: Callable[[str], object] | None = None,
) -> Platform:
    """Pass the user's file to a local platform, and return the platform. Raises ResourceError."""
    if isinstance(platform, LocalPlatform):
        platform.method_file = _path(spec, runtime)
        platform.on_printed = on_printed
    return platform


def check_method_file(spec: RoundSpec, runtime: Runtime) -> None:
    """Check the file that the user passed, if any. Raises ResourceError or RoundFailed."""
    if runtime.method is None:
        return
    from gradsharding_reducer.custom.mixing import check_before_training  # loads numpy

    path = _path(spec, runtime)
    assert spec.aggregation.custom is not None
    with running_user_code():
        try:
            check_before_training(spec.aggregation.custom, path)
        except MethodUnavailable as error:
            raise RoundFailed(Reason.CUSTOM_METHOD_UNAVAILABLE, str(error)) from None
        except MethodError as error:
            raise RoundFailed(Reason.CUSTOM_METHOD_FAILED, str(error)) from None


def method_slips(spec: RoundSpec, runtime: Runtime) -> tuple[ModelWarning, ...]:
    """Return the warnings about the file that the user passed, if any."""
    if runtime.method is None or spec.aggregation.custom is None:
        return ()
    from gradsharding._tools.custom_methods.slips import find_slips  # loads numpy

    path = _path(spec, runtime)
    assert path is not None
    return find_slips(spec.aggregation.custom, path)


def is_method_replaced(spec: RoundSpec, series: SeriesSpec) -> bool:
    """Return whether a round was planned with another file than its series now names."""
    planned = spec.aggregation.custom
    current = series.round(series.first_round, None).aggregation.custom
    if planned is None or current is None:
        return False
    return (planned.file, planned.sha256) != (current.file, current.sha256)


def _path(spec: RoundSpec, runtime: Runtime) -> Path | None:
    return file_for(spec.aggregation.custom, runtime.method, runtime.argument("method"))
