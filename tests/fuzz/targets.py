"""The fuzz targets: parsers, their typed errors, and how to generate their inputs.

To add a format, add an entry to ``TARGETS`` and a function to ``seeds.py``.
"""

import ast
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from fuzz import invariants, mutators, secure_round, seeds

from gradsharding._shared.documents.invitation import Invitation, parse_access
from gradsharding._shared.documents.urls import UrlSet
from gradsharding._shared.secure.phases import ProtocolError
from gradsharding._shared.store.wire import xml
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError, UpdateError
from gradsharding.formats import HEADER_LIMIT, npy, safetensors
from gradsharding.formats.checkpoint import parse_index
from gradsharding.formats.metadata import encoding, patch
from gradsharding.formats.metadata.content import marked_content
from gradsharding.formats.metadata.num_examples import read_num_examples
from gradsharding.formats.model_config import marked_meaning
from gradsharding_reducer.task import ContractError, ReduceResult, ReduceTask

ROOT = Path(__file__).resolve().parents[2]


class Parser(NamedTuple):
    """A parse function, and a function of its result and input that asserts invariants."""

    parse: Callable[[bytes], object]
    check: Callable[[object, bytes], None] | None = None


@dataclass(frozen=True)
class Target:
    """One format.

    Attributes:
        parsers: Each receives every input.
        error: The only exception that the parsers may raise.
        seeds: Returns the initial inputs.
        mutate: A method of ``Mutator`` that preserves the format's structure.
        sources: Glob patterns of the modules to instrument and to take the dictionary from.
    """

    parsers: list[Parser]
    error: type[Exception]
    seeds: Callable[[], Iterable[bytes]]
    mutate: Callable[[mutators.Mutator, bytes], bytes]
    sources: list[str]

    def run(self, data):
        """Return the parsers that accept the input. Any exception is a finding."""
        accepted = []
        for parser in self.parsers:
            try:
                result = parser.parse(data)
            except self.error as error:
                invariants.message(str(error))
                continue
            if parser.check is not None:
                parser.check(result, data)
            accepted.append(parser)
        return accepted

    def files(self):
        return sorted(file for pattern in self.sources for file in ROOT.glob(pattern))

    def words(self):
        """Return the dictionary: the short string constants of the parser's source."""
        nodes = (node for file in self.files() for node in ast.walk(ast.parse(file.read_bytes())))
        values = (node.value for node in nodes if isinstance(node, ast.Constant))
        return sorted({v for v in values if isinstance(v, str) and re.fullmatch("[!-~]{1,40}", v)})


def read_header(format_, data):
    """Read a header in two steps, as a round does."""
    front, size = mutators.unpack_file(data)
    return format_.parse(front[: format_.header_length(front, size, HEADER_LIMIT)], size)


def read_marks(parse, data):
    """Interpret the metadata of a header or an index, as a round does."""
    metadata = parse(data).metadata
    return marked_content(metadata), marked_meaning(metadata), read_num_examples(metadata, {})


def read_update(data):
    """Interpret the encoded tensors of an update, as a round does."""
    header = encoding.as_update(read_header(safetensors, data))
    encoding.check_marked(header)
    return header


def read_patch(data):
    """Interpret the header of a patch, as a client does."""
    header = read_header(safetensors, data)
    return patch.patch_target(header.metadata), encoding.logical(header)


read_safetensors = partial(read_header, safetensors)
FORMATS = "operator/gradsharding/formats"
REDUCER = "reducer_image/gradsharding_reducer"
HEADERS = [f"{FORMATS}/header.py", f"{REDUCER}/dtypes.py"]
MARKS = [
    f"{FORMATS}/{name}.py"
    for name in ("json_text", "metadata/content", "model_config", "metadata/num_examples")
]
INVITATIONS = [
    f"operator/gradsharding/_shared/documents/{name}.py" for name in ("invitation", "urls")
]

TARGETS = {
    "safetensors": Target(
        [
            Parser(read_safetensors, invariants.safetensors_header),
            Parser(partial(read_marks, read_safetensors)),
        ],
        UpdateError,
        seeds.safetensors_headers,
        mutators.Mutator.safetensors,
        [f"{FORMATS}/safetensors.py", *HEADERS, *MARKS],
    ),
    "encoding": Target(
        [Parser(read_update, invariants.encoded_header)],
        UpdateError,
        seeds.encoded_headers,
        mutators.Mutator.descriptions,
        [f"{FORMATS}/metadata/encoding.py", f"{FORMATS}/json_text.py", *HEADERS],
    ),
    "patch": Target(
        [Parser(read_patch, invariants.patch_header)],
        UpdateError,
        seeds.patch_headers,
        mutators.Mutator.descriptions,
        [f"{FORMATS}/{name}.py" for name in ("metadata/patch", "metadata/encoding", "json_text")],
    ),
    "npy": Target(
        [Parser(partial(read_header, npy), invariants.npy_header)],
        UpdateError,
        seeds.npy_headers,
        mutators.Mutator.npy,
        [f"{FORMATS}/npy.py", *HEADERS],
    ),
    "index": Target(
        [Parser(parse_index, invariants.index), Parser(partial(read_marks, parse_index))],
        UpdateError,
        seeds.indexes,
        mutators.Mutator.json,
        [f"{FORMATS}/checkpoint.py", f"{FORMATS}/names.py", *MARKS],
    ),
    "xml": Target(
        [
            Parser(xml.parse, invariants.xml_document),
            Parser(xml.objects_page, invariants.objects_page),
            Parser(xml.parts_page, invariants.parts_page),
            Parser(xml.uploads_page),
            Parser(xml.upload_id),
            Parser(xml.delete_failures),
            Parser(xml.error_code),
            Parser(xml.completed_etag),
        ],
        xml.MalformedResponse,
        seeds.s3_responses,
        mutators.Mutator.xml,
        ["operator/gradsharding/_shared/store/wire/xml.py"],
    ),
    "task": Target(
        [
            Parser(ReduceTask.from_json, invariants.task),
            Parser(ReduceResult.from_json, invariants.round_trip),
        ],
        ContractError,
        seeds.tasks_and_results,
        mutators.Mutator.json,
        [f"{REDUCER}/{name}.py" for name in ("document", "dtypes", "task/*", "methods/*")],
    ),
    "pointer": Target(
        [Parser(partial(Pointer.from_json, where="input"), invariants.pointer)],
        ResourceError,
        seeds.pointers,
        mutators.Mutator.json,
        ["operator/gradsharding/api/pointer.py"],
    ),
    "urls": Target(
        [Parser(partial(UrlSet.from_json, where="input"), invariants.url_set)],
        ResourceError,
        seeds.url_files,
        mutators.Mutator.json,
        ["operator/gradsharding/_shared/documents/urls.py"],
    ),
    "invitation": Target(
        [Parser(partial(Invitation.from_json, where="input"), invariants.invitation)],
        ResourceError,
        seeds.invitations,
        mutators.Mutator.json,
        INVITATIONS,
    ),
    "access": Target(
        [Parser(partial(parse_access, where="input"), invariants.access_document)],
        ResourceError,
        seeds.access_documents,
        mutators.Mutator.json,
        INVITATIONS,
    ),
    "roster": Target(
        [Parser(secure_round.read_roster, secure_round.check_roster)],
        ResourceError,
        secure_round.rosters,
        mutators.Mutator.json,
        ["operator/gradsharding/_shared/secure/roster.py", f"{REDUCER}/document.py"],
    ),
    "transcript": Target(
        [
            Parser(secure_round.read_published),
            Parser(secure_round.read_message),
            Parser(secure_round.read_signed_body),
        ],
        ProtocolError,
        secure_round.objects,
        mutators.Mutator.json,
        [f"operator/gradsharding/_shared/secure/{name}.py" for name in ("transcript", "shamir")],
    ),
}
