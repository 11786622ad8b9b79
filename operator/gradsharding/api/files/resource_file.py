"""Find the round or series among the Kubernetes objects of a file, with its Secrets.

As for ``kubectl apply``, a file may have several documents, and a document may be a ``List``.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from gradsharding.api.fields import describe_value
from gradsharding.api.files.resource_yaml import YamlFile, field_of, fields_of, position_of
from gradsharding.api.members import normalize_members
from gradsharding.api.secrets import FileSecrets, SecretValue
from gradsharding.errors import ResourceError

_KINDS = ("AggregationRound", "AggregationSeries")
_GROUP = "gradsharding.dev/"


class FoundResource(NamedTuple):
    """The unvalidated round or series, and the Secrets of its namespace."""

    document: object
    secrets: FileSecrets
    octal_numbers: tuple[str, ...] = ()
    """A message for each number whose leading zero has changed its value, as with kubectl."""


def resource_in_yaml(text: str, where: str) -> FoundResource:
    """Find the resource in YAML text. Raises ResourceError, prefixed with ``where``."""
    file = YamlFile(text, where)
    found = _select(file.documents, where)
    document = normalize_members(file.plain(found.document))
    return FoundResource(document, found.secrets, tuple(file.octal_numbers(found.document)))


def resource_in_mapping(document: object) -> FoundResource:
    """Find the resource in a mapping, which may be a ``List``. Raises ResourceError."""
    found = _select([document], "the resource")
    return FoundResource(normalize_members(found.document), found.secrets)


def _select(documents: Sequence[object], where: str) -> FoundResource:
    objects = list(_objects(documents))
    is_alone = len(objects) == len(documents) == 1
    if not documents or (is_alone and not _text(objects[0], "kind")):
        # The parser of the resource reports what is missing.
        return FoundResource(objects[0] if objects else None, FileSecrets())
    for resource in objects:
        if not _text(
            resource, "kind"
        ):  # probably the rest of a resource, which must not be dropped
            raise ResourceError(
                f"{where}{position_of(resource)}: one of several documents or items has no kind: add "
                "it, or remove the '---' that splits a resource"
            )
    ours = [
        resource
        for resource in objects
        if _text(resource, "kind") in _KINDS or _text(resource, "apiVersion").startswith(_GROUP)
    ]
    if not ours:
        found = f"; found {_describe(objects)}" if objects else ""
        raise ResourceError(f"{where}: expected an object of kind {' or '.join(_KINDS)}{found}")
    if len(ours) > 1:
        raise ResourceError(
            f"{where}{position_of(ours[1])}: found {len(ours)} rounds or series "
            f"({_describe(ours)}), but only one can be used at a time: put each in its own file"
        )
    return FoundResource(ours[0], _secrets(objects, _metadata(ours[0], "namespace")))


def _objects(documents: Sequence[object]) -> Iterator[object]:
    """Replace each list, such as the output of ``kubectl get -o yaml``, by its items."""
    for document in documents:
        items = field_of(document, "items")
        if _text(document, "kind").endswith("List") and isinstance(items, list):
            yield from items
        else:
            yield document


def _secrets(objects: Sequence[object], namespace: str) -> FileSecrets:
    found: dict[str, Mapping[str, SecretValue]] = {}
    for resource in objects:
        name = _metadata(resource, "name")
        own = _metadata(resource, "namespace")
        is_visible = not namespace or own in ("", namespace)
        if _text(resource, "kind") == "Secret" and name and is_visible:
            found[name] = {
                key: SecretValue(value, section == "data")
                for section in ("data", "stringData")  # Kubernetes prefers stringData
                for key, value in fields_of(field_of(resource, section)).items()
            }
    return FileSecrets(found)


def _describe(objects: Sequence[object]) -> str:
    names = (f"{_text(resource, 'kind')}/{_metadata(resource, 'name')}" for resource in objects[:3])
    more = ", …" if len(objects) > 3 else ""
    return ", ".join(describe_value(name.removesuffix("/")) for name in names) + more


def _metadata(resource: object, name: str) -> str:
    return _text(field_of(resource, "metadata"), name)


def _text(resource: object, name: str) -> str:
    value = field_of(resource, name)
    return value if isinstance(value, str) else ""
