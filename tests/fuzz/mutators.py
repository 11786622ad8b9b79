"""Structure-aware mutations, since changing random bytes rarely gets past a JSON or XML parser.

An input of a header target is the front of a file, followed by 8 bytes that give the size of the
rest. This lets the fuzzer describe files of any size.
"""

import contextlib
import json
import math
import re
from collections import defaultdict
from random import Random

INTEGERS = [0, 1, -1, 2, 3, 4, 8, 255, 4096, 10_000, 10**400, 10**4299]
INTEGERS += [2**bits + step for bits in (31, 32, 53, 62, 63, 64) for step in (-1, 0, 1)]
FLOATS = [0.0, -0.0, 0.5, 1.0, 5e-324, 1e15, 1e308, math.inf, -math.inf, math.nan]
TEXTS = ["", " ", "\0", "\n", "\x1b[2J", "\ud800", "é", "٣", "\U0001f600", "a" * 300, "a" * 3000]
TEXTS += [".", "..", "/", "../", "\\", "C:", "%", "%ff", ":", ":99999", "@", "[", "]", '"', "*"]
CONSTANTS = [None, True, False, [], {}, [[]], [{}], [0] * 65]
RAW_JSON = ["[" * 400 + "]" * 400, "[" * 3000 + "]" * 3000, "9" * 5000, "1e999", '{"a":1,"a":2}']
XML_TEXTS = ["&#10;", "&#0;", "&amp;", "&e;", "<![CDATA[<]]>", "<a/>", "true", "9" * 20, "-1"]
XML_TEXTS += ["0001-01-01T00:00:00+01:00", "9999-12-31T23:59:59-01:00", "2026-01-01", "2026-W01-1"]
XML_PROLOGS = ['<!DOCTYPE a [<!ENTITY e "x">]>', '<?xml version="1.0" encoding="x"?>', "<!---->"]
ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
NPY_VALUES = ["'>f4'", "'|O'", "'<V2'", "'<c8'", "[('a', '<f4')]", "True", "None", "()", "(1)"]

_PLACEHOLDER = "\x01raw\x01"


def pack_file(front, size):
    """Build the input for a file of ``size`` bytes that starts with ``front``."""
    return front + ((size - len(front)) % 2**64).to_bytes(8, "little")


def unpack_file(data):
    """Return the front and the size of the file that an input describes."""
    front = data[:-8]
    return front, len(front) + int.from_bytes(data[-8:], "little")


def _slots(document):
    """List the (container, key) of every value in a document."""
    found, pending = [], [document]
    while pending:
        node = pending.pop()
        if isinstance(node, dict | list):
            keys = list(node) if isinstance(node, dict) else range(len(node))
            found += [(node, key) for key in keys]
            pending += [node[key] for key in keys]
    return found


def _copy(value):
    return json.loads(json.dumps(value))


class Mutator:
    """Mutate inputs with a target's dictionary and the field values of its seeds.

    Args:
        words: The dictionary.
        seeds: The initial inputs.
        mutate_bytes: An unstructured mutation. libFuzzer's uses the comparisons it has observed.
    """

    def __init__(self, words, seeds, mutate_bytes):
        self.random = Random(0)
        self._words, self._mutate_bytes = words, mutate_bytes
        self._fields = defaultdict(list)
        for seed in seeds:
            with contextlib.suppress(ValueError):
                for node, key in _slots(json.loads(seed)):
                    if isinstance(key, str):
                        self._fields[key].append(node[key])
        self._names = sorted(self._fields) or words

    def mutate(self, structured, data):
        """Apply a structured mutation or, sometimes and if the input has no structure, any."""
        if not self._chance(0.15):
            with contextlib.suppress(ValueError, RecursionError):
                return structured(self, data)
        return self._mutate_bytes(data)

    def json(self, data):
        document = [json.loads(data)]
        for _ in range(self.random.choice((1, 1, 1, 2, 4))):
            self._edit(*self.random.choice(_slots(document) or [([None], 0)]))
        text = json.dumps(document, separators=(",", ":"))[1:-1]
        text = text.replace(json.dumps(_PLACEHOLDER), self.random.choice(RAW_JSON))
        return self._encode(text)

    def safetensors(self, data):
        """Mutate the JSON, correct the length prefix, and usually correct the offsets."""
        front, size = unpack_file(data)
        text, data_bytes = self.json(front[8:]), size - len(front)
        if self._chance(0.6):
            with contextlib.suppress(Exception):
                text, data_bytes = _lay_out(json.loads(text), self._chance(0.2))
        front = len(text).to_bytes(8, "little") + text
        return pack_file(front, len(front) + data_bytes)

    def descriptions(self, data):
        """Mutate the JSON text in one ``__metadata__`` value or, sometimes, the header around it."""
        front, size = unpack_file(data)
        match json.loads(front[8:]):
            case {"__metadata__": dict(metadata)} as document if self._chance(0.8):
                keys = [key for key, text in metadata.items() if str(text).startswith("{")]
            case _:
                keys = []
        if not keys:
            return self.safetensors(data)
        key = self.random.choice(keys)
        metadata[key] = self.json(str(metadata[key])).decode(errors="replace")
        text = json.dumps(document).encode()
        return pack_file(len(text).to_bytes(8, "little") + text, 8 + len(text) + size - len(front))

    def npy(self, data):
        """Mutate the literal, and correct the length prefix and the file size."""
        front, _ = unpack_file(data)
        text = front[10 if front[6:7] == b"\1" else 12 :].decode("latin-1")
        shape = "".join(f"{self._integer(2)}, " for _ in range(self.random.randrange(4)))
        shape += "1, " * self.random.choice((0, 0, 0, 63))
        text = self.random.choice(
            (
                lambda: self._replace(text, r"\(.*\)", f"({shape})"),
                lambda: self._replace(text, r"'[^']*'", repr(self.random.choice(self._words))),
                lambda: self._replace(text, r"(?<=: )[^ ]+(?=,)", self.random.choice(NPY_VALUES)),
                lambda: self._text(text),
            )
        )()
        major = self.random.choice((1, 2, 3))
        literal = text.encode("latin-1")[:60_000]
        length = len(literal).to_bytes(2 if major == 1 else 4, "little")
        front = b"\x93NUMPY" + bytes((major, 0)) + length + literal
        # The product of all numbers is the item size, as in '<f4', times the dimensions.
        return pack_file(front, len(front) + math.prod(map(int, re.findall("[0-9]+", text))))

    def xml(self, data):
        text = data.decode()
        leaves = list(re.finditer(r"<(\w+)>([^<]*)</\1>", text))
        if not leaves or self._chance(0.03):
            return self._encode(self.random.choice(XML_PROLOGS) + text, 0.5)
        leaf, word = self.random.choice(leaves), self.random.choice(self._words)
        tag, content = leaf.groups()
        replacement = self.random.choice(
            (
                lambda: f"<{tag}>{self._text(content)}</{tag}>",
                lambda: f"<{tag}>{self.random.choice(XML_TEXTS)}</{tag}>",
                lambda: f"{leaf[0]}<{word}>{content}</{word}>",
                lambda: "",
            )
        )()
        return self._encode(text[: leaf.start()] + replacement + text[leaf.end() :])

    def _chance(self, probability):
        return self.random.random() < probability

    def _encode(self, text, unusual=0.01):
        return text.encode(self.random.choice(ENCODINGS) if self._chance(unusual) else "utf-8")

    def _replace(self, text, pattern, replacement):
        matches = list(re.finditer(pattern, text))
        start, end = self.random.choice(matches).span() if matches else (0, 0)
        return text[:start] + replacement + text[end:]

    def _edit(self, node, key):
        """Delete, add or replace one value."""
        choice = self.random.random()
        if choice < 0.08:
            del node[key]
        elif choice < 0.2 and isinstance(node, list):
            node.insert(key, _copy(self.random.choice(node)))
        elif choice < 0.2:
            name = self.random.choice(self._names) if self._chance(0.5) else self._text(key)
            node[name] = _copy(self.random.choice(self._fields.get(name) or [node[key]]))
        elif choice < 0.35 and key in self._fields:
            node[key] = _copy(self.random.choice(self._fields[key]))
        elif choice < 0.8 and type(node[key]) is int:
            node[key] = self._integer(node[key])
        elif choice < 0.8 and type(node[key]) is str:
            node[key] = self._text(node[key])
        else:
            kinds = (INTEGERS, FLOATS, TEXTS, CONSTANTS, CONSTANTS, self._words, [_PLACEHOLDER])
            node[key] = _copy(self.random.choice(self.random.choice(kinds)))

    def _integer(self, value):
        nearby = (value + self.random.randint(-8, 8), value * 2, value // 2, 0)
        return self.random.choice(INTEGERS if self._chance(0.4) else nearby)

    def _text(self, text):
        choice = self.random.random()
        if choice < 0.3:
            return self._mutate_bytes(text.encode(errors="replace")).decode("latin-1")
        piece = self.random.choice(self._words if self._chance(0.5) else TEXTS)
        if choice < 0.6:
            return piece
        at = self.random.choice((0, len(text), self.random.randint(0, len(text))))
        return text[:at] + piece + text[at:]


def _lay_out(document, keep_starts):
    """Give the tensors of a header offsets that match their shapes. Return it and the data size."""
    end = 0
    for name, tensor in document.items():
        if name != "__metadata__":
            width = int(re.sub("[A-Z]", "", tensor["dtype"]) or 8) // 8
            length = math.prod(map(int, tensor["shape"])) * width
            start = int(tensor["data_offsets"][0]) if keep_starts else end
            end = start + length
            tensor["data_offsets"] = [start, end]
    return json.dumps(document, separators=(",", ":")).encode(), end
