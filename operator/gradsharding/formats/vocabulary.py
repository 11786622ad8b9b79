"""Read and compare the vocabularies of tokenizers.

They are compared by the ID of each token, which is its row in the embedding. Formatting, file
layout and settings such as padding do not change what a row means.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from gradsharding.formats.json_text import json_fields

TOKENIZER_FILES = (
    "tokenizer.json", "vocab.json", "vocab.txt", "added_tokens.json", "tokenizer_config.json",
)  # fmt: skip

_PLACEHOLDER = re.compile(r"[<\[].*(reserved|unused|extra|control|placeholder|dummy).*[>\]]", re.I)
"""Spare tokens, which fine-tunes rename on purpose."""


class Vocabulary(NamedTuple):
    """Tokens by their ID. It is not complete if only the added tokens could be read."""

    tokens: dict[int, str]
    is_complete: bool


class Clash(NamedTuple):
    """An ID to which two vocabularies give different tokens.

    Attributes:
        is_moved: One of the tokens has another ID in the other vocabulary.
    """

    number: int
    own: str
    expected: str
    is_moved: bool

    @property
    def renames_placeholder(self) -> bool:
        """Whether only one side has given a spare token a meaning."""
        return bool(_PLACEHOLDER.fullmatch(self.own)) != bool(_PLACEHOLDER.fullmatch(self.expected))


def clashes(own: Mapping[int, str], expected: Mapping[int, str]) -> list[Clash]:
    """List the IDs that mean different tokens, in ascending order."""
    common = set(own.values()) & set(expected.values())
    found = []
    for number in sorted(own.keys() & expected.keys()):
        tokens = (own[number], expected[number])
        if tokens[0] != tokens[1]:
            found.append(Clash(number, *tokens, is_moved=not common.isdisjoint(tokens)))
    return found


def read_vocabulary(read: Callable[[str], bytes]) -> Vocabulary:
    """Read the files of a fast or a slow tokenizer. What has an unknown structure is ignored.

    ``read`` returns a file of ``TOKENIZER_FILES`` by its name, or no bytes if it is missing.
    """
    fast = json_fields(read("tokenizer.json"))
    tokens = (
        _by_id(_field(fast.get("model"), "vocab"))
        or _by_id(json_fields(read("vocab.json")))
        or _by_id(_listed_tokens(read("vocab.txt")))
    )
    is_complete = bool(tokens)
    tokens |= _by_id(json_fields(read("added_tokens.json")))
    decoder = json_fields(read("tokenizer_config.json")).get("added_tokens_decoder")
    for key, entry in decoder.items() if isinstance(decoder, dict) else ():
        if re.fullmatch("[0-9]{1,9}", key) and isinstance(_field(entry, "content"), str):
            tokens[int(key)] = entry["content"]
    added = fast.get("added_tokens")
    for entry in added if isinstance(added, list) else ():
        if isinstance(_field(entry, "id"), int) and isinstance(_field(entry, "content"), str):
            tokens[entry["id"]] = entry["content"]
    return Vocabulary(tokens, is_complete)


def _listed_tokens(body: bytes) -> list[str]:
    """Read one token per line. A fairseq dictionary adds counts, and omits its first tokens."""
    lines = [line.decode(errors="replace") for line in body.splitlines()]
    if lines and all(re.fullmatch(".+ [0-9]+", line) for line in lines):
        return ["<s>", "<pad>", "</s>", "<unk>", *(line.rpartition(" ")[0] for line in lines)]
    return lines


def _by_id(vocabulary: Any) -> dict[int, str]:
    """Convert IDs by token, a list of tokens, or Unigram's list of tokens with their scores."""
    if isinstance(vocabulary, dict):
        return {number: token for token, number in vocabulary.items() if isinstance(number, int)}
    entries = vocabulary if isinstance(vocabulary, list) else ()
    tokens = (entry[0] if isinstance(entry, list) and entry else entry for entry in entries)
    return {number: token for number, token in enumerate(tokens) if isinstance(token, str)}


def _field(document: Any, name: str) -> Any:
    return document.get(name) if isinstance(document, dict) else None
