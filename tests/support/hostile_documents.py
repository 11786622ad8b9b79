"""Updates that are within the size limits, but take as much memory as possible to read.

Each function returns a site's objects, by the part of the key that follows its name.
"""

import itertools
import string

from gradsharding.formats import HEADER_LIMIT
from gradsharding.formats.model_config import MAX_CONFIG_BYTES

WIDE = "\U0001f600"
"""With one such character, Python stores every character of a string in four bytes."""

BIAS = '"bias":{"dtype":"F32","shape":[8],"data_offsets":[0,32]}'
EXAMPLES = '"num_examples":"10"'
EMPTY = '{"dtype":"F32","shape":[0],"data_offsets":[0,0]}'
PIECE = "model-00001-of-00002.safetensors"


def entries(pattern, size=HEADER_LIMIT):
    """Repeat a pattern, with a new name for each ``%s``, to nearly ``size`` bytes."""
    count = (size - 1000) // len((pattern % "name,").encode())
    names = map("".join, itertools.product(string.ascii_letters, repeat=4))
    return ",".join(pattern % name for name in itertools.islice(names, count))


def update_file(tensors=BIAS, metadata=EXAMPLES):
    text = f'{{"__metadata__":{{{metadata}}},{tensors}}}'.encode()
    return len(text).to_bytes(8, "little") + text + bytes(32)


def many_keys():
    metadata = entries('"%s":"ab"')
    return {".safetensors": update_file(metadata=f'"{WIDE}":"",{metadata}')}


def many_tensors(size=HEADER_LIMIT):
    tensors = entries(f'"%s":{EMPTY}', size)
    return {".safetensors": update_file(f"{BIAS},{tensors}")}


def long_names(size=HEADER_LIMIT):
    tensors = entries(f'"%s{WIDE}{"n" * 990}":{EMPTY}', size)
    return {".safetensors": update_file(f"{BIAS},{tensors}")}


def long_mark():
    value = "\x7f" * (HEADER_LIMIT - 1000)  # JSON writes this character as six
    return {".safetensors": update_file(metadata=f'"gradsharding.config":"{value}"')}


def long_index():
    weight_map = entries(f'"%s{WIDE}{"n" * 20}":"{PIECE}"')
    return {"/model.safetensors.index.json": f'{{"weight_map":{{{weight_map}}}}}'.encode()}


def long_config():
    value = WIDE + "\x7f" * (MAX_CONFIG_BYTES - 1000)
    config = f'{{"model_type":"{value}"}}'.encode()
    return {"/model.safetensors": update_file(), "/config.json": config}


def not_json():
    """It is rejected at once, but waits in memory while the parser is busy."""
    length = HEADER_LIMIT - 8
    return {".safetensors": length.to_bytes(8, "little") + bytes(length + 32)}
