"""Turn the argument ``FILE.py`` or ``FILE.py:FUNCTION`` into the declaration of a resource."""

import hashlib
import inspect
import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from gradsharding.api.custom import FIELD, read_custom
from gradsharding.api.fields import Fields
from gradsharding.errors import ResourceError
from gradsharding_reducer.custom import loading
from gradsharding_reducer.custom.declaration import FILE_NAME, CustomFunction, MethodError
from gradsharding_reducer.methods.custom import Custom

Reference = str | os.PathLike[str]


class MethodFile(NamedTuple):
    """A function's file on this machine, and its declaration for round 1."""

    path: Path
    function: CustomFunction


def is_reference(method: object) -> bool:
    """Check whether a ``method`` argument names a file, and not a built-in method."""
    if isinstance(method, str):
        return split_reference(method)[0].suffix == ".py"
    return isinstance(method, os.PathLike)


def split_reference(reference: Reference) -> tuple[Path, str | None]:
    """Return the absolute path, and the function's name if one is given."""
    text = os.fspath(reference)
    file, _, name = text.rpartition(":")
    if not file.endswith(".py"):
        file = text
        name = ""
    # Path.expanduser would raise for an unknown user.
    return Path(os.path.expanduser(file)).absolute(), name or None  # noqa: PTH111


def check_file_name(path: Path) -> None:
    """Raise ResourceError unless a resource can name this file."""
    if re.fullmatch(FILE_NAME, path.name) is None:
        raise ResourceError(
            f"{path.name!r:.120} cannot be a method's file: rename it. Its name must end in .py, "
            "and have up to 100 other ASCII letters, digits, dots, hyphens and underscores"
        )


def declare(reference: Reference, parameters: Mapping[str, object]) -> MethodFile:
    """Run a file, check its function for mistakes, and describe it. Raises ResourceError."""
    from gradsharding_reducer.custom.mixing import check_before_training  # loads numpy

    path, name = split_reference(reference)
    check_file_name(path)
    for parameter, value in parameters.items():
        if value is None:  # A resource would drop it, and the function would get its default.
            raise ResourceError(
                f"the parameter {parameter!r:.80} cannot be None: omit it to use its default"
            )
    with running_user_code():
        source = loading.read_source(path)
        module = loading.run_source(source, path.name)
        name = name or _only_function(module, path)
        needs = loading.needs_of(loading.function_in(module, name), f"{name} in {path.name}")
        fields = {
            "file": path.name,
            "function": name,
            "sha256": hashlib.sha256(source).hexdigest(),
            "needs": list(needs),
            "parameters": parameters,
            "round": 1 if "round" in needs else None,
        }
        function = read_custom(Fields({FIELD: fields}, "aggregation", None), Custom.name)
        assert function is not None
        check_before_training(function, path)
    return MethodFile(path, function)


def file_for(
    function: CustomFunction | None, reference: Reference | None, argument: str
) -> Path | None:
    """Return the file that the user passed as ``argument`` for a declared function, if any.

    A resource or manifest alone never selects code to run. Raises ResourceError if only one of the
    two is given, or if they name different functions. The file is not read.
    """
    if function is None:
        if reference is not None:
            raise ResourceError(f"{argument} applies only if aggregation.method is {Custom.name}")
        return None
    if reference is None:
        raise ResourceError(
            f"the method is {function}. If you trust that file, pass its path as {argument}"
        )
    if not is_reference(reference):
        raise ResourceError(f"{argument} must be the path of {function.file}")
    path, name = split_reference(reference)
    if name not in (None, function.function):
        raise ResourceError(f"{argument} names {name!r:.80}, but the method is {function}")
    return path


@contextmanager
def running_user_code() -> Iterator[None]:
    """Keep ``print`` out of a command's result, and raise a MethodError as a ResourceError."""
    try:
        with redirect_stdout(sys.stderr):
            yield
    except MethodError as error:
        raise ResourceError(str(error)) from None


def _only_function(module: ModuleType, path: Path) -> str:
    """Return the function that is named like its file, or else the only public one."""
    names = [
        name
        for name, value in vars(module).items()
        if inspect.isfunction(value) and value.__module__ == module.__name__
    ]
    if path.stem in names:
        return path.stem
    public = [name for name in names if not name.startswith("_")]
    if len(public) != 1:
        raise MethodError(
            f"{path.name} has {len(public)} public functions ({', '.join(public) or 'none':.200}): "
            f"name the method as {path.name}:FUNCTION"
        )
    return public[0]
