"""Compare the header parser with the safetensors library on a generated corpus.

Every file that the library accepts and a round rejects must be of a kind that is listed in
``docs/reference/limits.md``.
"""

import json
import random
import re
from collections import Counter
from pathlib import Path

import pytest
import safetensors
from support.update_files import with_header

from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors as reader

SEED = 20260701

KINDS = {
    "No tensor data": "no data",
    "Unsupported dtypes": "unsupported dtype",
    "More than 64 dimensions": r"dimensions.* 64",
    "Sizes above 2^63 - 1": r"(invalid shape|too large).*2\^63",
    "Duplicate keys": "duplicate key",
    "Unknown tensor fields": "invalid entry",
    "Whitespace before the header": "header is not a JSON object",
}
"""The rows of the table in limits.md, each with a pattern for its rejection reason."""

EVIDENCE = {
    "Sizes above 2^63 - 1": rb"[0-9]{10}",
    "Whitespace before the header": rb"^.{8}[ \t\r\n]+\{",
}
"""Patterns that the file must match, for reasons that have several possible causes."""

NEGATIVE_ZERO = rb"-0[],]"
"""The only input that a round accepts and the library rejects."""

WIDTHS = {
    "F64": 8, "F32": 4, "F16": 2, "BF16": 2, "I64": 8, "I32": 4, "I16": 2, "I8": 1, "U64": 8, "U32": 4, "U16": 2,
    "U8": 1, "BOOL": 1,
}  # fmt: skip
OTHER_DTYPES = [
    "F8_E4M3",
    "F8_E5M2",
    "F8_E8M0",
    "F4",
    "F6_E2M3",
    "C64",
    "f32",
    "F128",
    "",
    "BOOL ",
    4,
    None,
    ["F32"],
]
NUMBERS = [
    "0", "1", "2", "4", "-1", "-0", "01", "1.0", "4.0", "1e0", "4e0", "true", "null", '"4"', "[]", "{}", "NaN", "Infinity",
    "18446744073709551615", "18446744073709551616", "9223372036854775807", "9223372036854775808", "4294967296", "9" * 400,
]  # fmt: skip
TOKENS = [
    "{", "}", "[", "]", ",", ":", '"', "\\", "\\u0000", "\\ud800", "\\ud83d\\ude00", "\\/", " ", "\n", "\t", "\r", "\0",
    "\x0b", "\u00a0", "\u2028", "\ufeff", "/**/", "'", "null", "true", "-", "+", ".", "e", "0", "7",
]  # fmt: skip
NAMES = [
    "a",
    "b",
    "layer.0.weight",
    "",
    "ü",
    "😀",
    "\\u0061",
    "__metadata__",
    "__metadata__ ",
    "x" * 300,
]
VALUES = [
    '"x"',
    '""',
    "812",
    "1.5",
    "null",
    "true",
    "[]",
    "{}",
    '"\\ud800"',
    '"\\u00fc"',
    '"a\\"b"',
    '["pt"]',
]


class HeaderParts:
    """The text fragments of a valid header, which the mutations below modify."""

    def __init__(self, rng):
        self.rng = rng
        self.end = 0
        names = rng.sample(NAMES[:6], rng.randint(0, 3))
        self.tensors = [[f'"{name}"', self._tensor()] for name in names]
        pairs = [
            [f'"{key}"', f'"{value}"'] for key, value in [("format", "pt"), ("num_examples", "812")]
        ]
        self.metadata = rng.choice([None, pairs[: rng.randint(0, 2)]])

    def _tensor(self):
        dtype = self.rng.choice(list(WIDTHS))
        shape = [self.rng.choice([0, 1, 1, 2, 3]) for _ in range(self.rng.randint(0, 3))]
        start, self.end = self.end, self.end + WIDTHS[dtype] * prod(shape)
        return {
            "dtype": f'"{dtype}"',
            "shape": [str(dimension) for dimension in shape],
            "data_offsets": [str(start), str(self.end)],
        }

    def members(self):
        members = [f"{name}:{written(fields)}" for name, fields in self.tensors]
        if self.metadata is not None:
            pairs = (
                ",".join(":".join(pair) for pair in self.metadata)
                if isinstance(self.metadata, list)
                else None
            )
            members.insert(
                0, f'"__metadata__":{self.metadata if pairs is None else "{" + pairs + "}"}'
            )
        return members


def prod(shape):
    size = 1
    for dimension in shape:
        size *= dimension
    return size


def written(fields):
    """Serialize a tensor's fields as JSON, leaving raw text unchanged."""
    if isinstance(fields, str):
        return fields
    lists = {
        name: value if isinstance(value, str) else f"[{','.join(value)}]"
        for name, value in fields.items()
    }
    return "{" + ",".join(f'"{name}":{value}' for name, value in lists.items()) + "}"


def mutate_document(rng, header):
    """Apply one random mutation to the document's structure."""
    kind = rng.randrange(14)
    if kind < 4 or not header.tensors:
        if kind == 0:
            header.metadata = rng.choice(
                ["null", "[]", "7", '"x"', "true", "{}", '{"a":{"b":"c"}}']
            )
        elif isinstance(header.metadata, list):
            pair = [f'"{rng.choice(NAMES)}"', rng.choice(VALUES)]
            if kind == 1 and header.metadata:
                header.metadata[rng.randrange(len(header.metadata))][1] = pair[1]
            else:
                header.metadata.append(pair)
        return
    name, fields = tensor = rng.choice(header.tensors)
    if isinstance(fields, str):
        return
    if kind == 4:
        fields["dtype"] = json.dumps(rng.choice(OTHER_DTYPES))
    elif kind == 5:
        fields["dtype"] = json.dumps(rng.choice(list(WIDTHS)))
    elif kind == 6:
        place = fields.get(rng.choice(["shape", "data_offsets"]))
        if isinstance(place, list) and place:
            place[rng.randrange(len(place))] = rng.choice(NUMBERS)
    elif kind == 7 and isinstance(fields.get("shape"), list):
        more = [
            ["1"],
            ["0"],
            ["1"] * 64,
            ["2", "0"],
            ["0", "4294967296"],
            ["4294967296"] * 2 + ["0"],
        ]
        fields["shape"] = fields["shape"] + rng.choice(more)
    elif kind == 8:
        fields[rng.choice(["strides", "dtype ", "x", "Shape"])] = rng.choice(VALUES)
    elif kind == 9:
        fields.pop(rng.choice(["dtype", "shape", "data_offsets"]), None)
    elif kind == 10:
        fields[rng.choice(["shape", "data_offsets", "dtype"])] = rng.choice(VALUES)
    elif kind == 11:
        header.tensors.append([name, rng.choice([fields, dict(fields)])])
    elif kind == 12:
        tensor[0] = f'"{rng.choice(NAMES)}"'
    else:
        tensor[1] = rng.choice(
            [*VALUES, f"[{fields['dtype']},[],[0,0]]" if "dtype" in fields else "[]"]
        )


def mutate_text(rng, text):
    """Apply one random mutation to the header's bytes."""
    at, end = sorted(rng.randrange(len(text) + 1) for _ in range(2))
    kind = rng.randrange(6)
    if kind == 0:
        return text[:at] + rng.choice(TOKENS).encode() + text[at:]
    if kind == 1:
        return text[:at] + bytes([rng.randrange(256)]) + text[at + 1 :]
    if kind == 2:
        return text[:at] + text[at + 1 :]
    if kind == 3:
        return text[:at] + text[at : min(end, at + 40)] + text[at:]
    if kind == 4:
        return text + rng.choice([b" ", b"\0", b"\n", b"x", b"{}", b" " * 7])
    return rng.choice([b" ", b"\n", b"\xef\xbb\xbf", b"\0"]) + text


def corpus(seed, count):
    """Yield ``count`` files, most of them invalid."""
    rng = random.Random(seed)
    for _ in range(count):
        header = HeaderParts(rng)
        for _ in range(rng.choice([0, 1, 1, 1, 2, 3])):
            mutate_document(rng, header)
        members = header.members()
        rng.shuffle(members)
        text = ("{" + ",".join(members) + "}").encode()
        for _ in range(rng.choice([0, 0, 0, 1, 2])):
            text = mutate_text(rng, text)
        size = max(0, header.end + rng.choice([0] * 12 + [1, -1, 8]))
        yield with_header(text, bytes(size))


def library_reads(file):
    """Return (dtype, shape, data) by name, or None if the library rejects the file."""
    try:
        return {
            name: (tensor["dtype"], tuple(tensor["shape"]), bytes(tensor["data"]))
            for name, tensor in safetensors.deserialize(file)
        }
    except safetensors.SafetensorError, OverflowError:
        return None


def round_reads(file):
    """Return the same mapping from the round's parser, or its rejection reason."""
    try:
        length = reader.header_length(file[:65536], len(file), 16 << 20)
        header = reader.parse(file[:length], len(file))
    except UpdateError as error:
        return str(error)
    return {
        name: (dtype, shape, file[header.data_start + start : header.data_start + end])
        for name, dtype, shape, start, end in header.tensors
    }


def kinds_of(reason, file):
    kinds = [kind for kind, pattern in KINDS.items() if re.search(pattern, reason)]
    return [kind for kind in kinds if re.search(EVIDENCE.get(kind, b""), file, re.DOTALL)]


def test_docs_list_every_kind():
    page = (Path(__file__).parents[3] / "docs/reference/limits.md").read_text()
    section = re.search(r"^## [^\n]*safetensors library\n(.*?)^## ", page, re.M | re.S)[1]
    _header, *rows = re.findall(r"^\| ([^|]+) \| [^|]+ \|$", section, re.MULTILINE)
    assert sorted(rows) == sorted(KINDS)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("count", [15_000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_parser_differs_from_library_only_as_documented(count):
    seen = Counter()
    for file in corpus(SEED, count):
        expected, actual = library_reads(file), round_reads(file)
        if isinstance(actual, dict):
            assert expected == actual or (expected is None and re.search(NEGATIVE_ZERO, file)), file
            seen["accepted"] += 1
        elif expected is None:
            seen["rejected by both"] += 1
        else:
            kinds = kinds_of(actual, file)
            assert len(kinds) == 1, f"only the library accepts {file!r}: {actual}"
            seen[kinds[0]] += 1
    assert seen.total() == count
    assert seen["accepted"] > count // 20
    assert seen["rejected by both"] > count // 4
    assert seen.keys() >= KINDS.keys(), "the corpus must cover every documented kind"
