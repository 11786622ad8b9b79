"""Read the files of custom methods that are to be deployed with a reducer."""

from collections.abc import Iterable

from gradsharding._tools.custom_methods.method_file import (
    Reference,
    check_file_name,
    running_user_code,
    split_reference,
)
from gradsharding.errors import ResourceError
from gradsharding_reducer.custom import loading


def read_method_files(references: Iterable[Reference]) -> dict[str, bytes]:
    """Run each file as a reducer would, and return the contents by name. Raises ResourceError.

    No function is called, because only a resource has its parameters.
    """
    files: dict[str, bytes] = {}
    for reference in references:
        path, function = split_reference(reference)
        check_file_name(path)
        with running_user_code():
            source = loading.read_source(path)
            module = loading.run_source(source, path.name)
            if function is not None:
                loading.function_in(module, function)
        if files.setdefault(path.name, source) != source:
            raise ResourceError(f"two different files are named {path.name}: rename one of them")
    return files
