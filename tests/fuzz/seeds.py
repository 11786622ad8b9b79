"""Build the initial inputs of each target from the project's other fixtures."""

import base64
import io
import json
import lzma
import re
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
from compatibility import frozen
from compatibility.replay_store import element, md5
from fuzz.mutators import pack_file
from support.update_files import update

from gradsharding._shared.documents.invitation import AccessDocument, Invitation, Revocation
from gradsharding._shared.documents.urls import UrlSet
from gradsharding.api.pointer import Pointer, SeriesState, Validation
from gradsharding.formats import FRONT_BYTES
from gradsharding.formats.header import IN_FILES, IN_MEMORY
from gradsharding.formats.metadata import patch
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.encoding import EncodedTensor, describe
from gradsharding.formats.model_config import CONFIG, encoded
from gradsharding_reducer.custom.declaration import NEEDS, CustomFunction, Sites
from gradsharding_reducer.methods import built_in
from gradsharding_reducer.task import (
    DELTAS,
    DTYPES,
    INT4,
    INT8,
    Extent,
    Fault,
    FaultKind,
    Method,
    Outcome,
    Part,
    Patch,
    ReduceResult,
    ReduceTask,
    Refusal,
    Run,
    ServerStep,
    TaskOutput,
    UrlKind,
    Variant,
    spans_of,
)

GOLDEN = Path(__file__).parents[1] / "golden/stored/documents"
MARKS = {
    "num_examples": "12",
    CONTENT: "Deltas",
    CONFIG: encoded({"lora_alpha": 8.0, "rank_pattern": {"q": [4, 0.5]}}),
}


def _decode(value):
    """Decode only the front of a large file. The worker inherits this process's peak memory."""
    if "$xz" in value:
        return lzma.LZMADecompressor().decompress(base64.b64decode(value["$xz"]), FRONT_BYTES)
    return value["$text"].encode() if "$text" in value else value


@cache
def _scenarios():
    return [frozen.load(release, name, _decode) for release, name in frozen.SCENARIOS]


def _stored(part):
    """Return the (key, body) of each object of the released scenarios whose key contains this."""
    found = []
    for scenario in _scenarios():
        found += [(one["key"], one["body"]) for one in scenario["documents"]]
        found += [(key, one["body"]) for key, one in scenario["final"]["objects"].items()]
    return [(key, body) for key, body in dict.fromkeys(found) if part in key]


def _safetensors_files():
    files = [body for key, body in _stored(".safetensors") if key.endswith(".safetensors")]
    every_dtype = {dtype: (dtype, DTYPES[dtype], [2, 3]) for dtype in IN_MEMORY}
    return [
        *(file for file in files if file[8:9] == b"{"),  # one scenario stores an invalid update
        update(metadata=MARKS, scalar=("I64", 8, []), empty=("F32", 4, [4, 0])),
        update(**every_dtype),
    ]


def _front_and_tensors(file):
    front = file[: 8 + int.from_bytes(file[:8], "little")]
    tensors = json.loads(front[8:])
    tensors.pop("__metadata__", None)
    return front, tensors


def safetensors_headers():
    for front, tensors in map(_front_and_tensors, _safetensors_files()):
        yield pack_file(front, len(front) + max(one["data_offsets"][1] for one in tensors.values()))


def _encoded_headers(metadata):
    logical = {"w": ("F32", (3, 100)), "h": ("BF16", (256,)), "d": ("F64", (2, 1, 256))}
    for chosen in ({"w": "int8"}, {"w": "int4", "h": "int4"}, {"h": "int8", "d": "bf16"}, {}):
        rows = {name: EncodedTensor(one, *logical[name]) for name, one in chosen.items()}
        stored = logical | {name: row.stored for name, row in rows.items()} | {"n": ("I64", ())}
        tensors = {name: (dtype, DTYPES[dtype], shape) for name, (dtype, shape) in stored.items()}
        file = update(metadata=metadata | describe(rows), **tensors)
        yield pack_file(_front_and_tensors(file)[0], len(file))


def encoded_headers():
    return _encoded_headers(MARKS)


def patch_headers():
    model, _ = _front_and_tensors(update(w=("F32", 4, [3, 100])))
    return _encoded_headers(
        patch.describe(patch.PatchTarget("1/model.safetensors", '"e-1"', model))
    )


def npy_headers():
    dtypes = [name for name in IN_FILES if name != "bfloat16"]
    for number, dtype in enumerate(dtypes):
        array, file = np.zeros((2, 3, 1)[: number % 4], dtype), io.BytesIO()
        np.lib.format.write_array(file, array, version=(number % 3 + 1, 0))
        yield pack_file(file.getvalue()[: -array.nbytes], file.tell())


def indexes():
    yield from (body for key, body in _stored(".index.json") if key.endswith(".index.json"))
    _, names = _front_and_tensors(_safetensors_files()[0])
    for pattern in ("model-{:05}-of-00002.safetensors", "unet_{}_of_1.fp16.safetensors"):
        weight_map = {name: pattern.format(i % 2 + 1) for i, name in enumerate(names)}
        yield json.dumps({"metadata": MARKS, "weight_map": weight_map}).encode()


def s3_responses():
    key, body = _stored("updates/")[0]
    etag = f'"{md5(body)}"'
    entry = element("Contents", Key=key, Size=1, ETag=etag, LastModified="2026-01-01T00:00:00.000Z")
    upload, part = (
        element("Upload", Key=key, UploadId="u"),
        element("Part", PartNumber=1, ETag=etag),
    )
    documents = [
        element("Error", Code="NoSuchKey", Message="The specified key does not exist."),
        element("InitiateMultipartUploadResult", Key=key, UploadId="u"),
        element("CompleteMultipartUploadResult", Key=key, ETag=etag),
        element("DeleteResult", element("Error", Key=key, Code="AccessDenied")),
    ]
    for more in ("true", "false"):
        documents += [
            element("ListBucketResult", entry, IsTruncated=more, NextContinuationToken="t"),
            element("ListMultipartUploadsResult", upload, IsTruncated=more, NextKeyMarker=key),
            element("ListPartsResult", part, IsTruncated=more, NextPartNumberMarker=1),
        ]
    for text in documents:
        yield text.encode()
        qualified = text.replace(">", ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/">', 1)
        yield f'<?xml version="1.0" encoding="UTF-8"?>\n{qualified}'.encode()


def _without_queries(document):
    """Shorten presigned URLs, which are most of a document's bytes and none of its structure."""
    return re.sub(rb'\?X-Amz-[^"]*', b"?X-Amz-Signature=0", document)


def _with_two_parts(task):
    part = task.parts[0]
    border = part.start + 8
    parts = replace(part, end=border), replace(part, number=part.number + 1, start=border)
    return replace(task, parts=parts)


def tasks_and_results():
    tasks = [_without_queries(task) for scenario in _scenarios() for task in scenario["tasks"]]
    yield from tasks
    yield from (body for _, body in _stored("/shards/"))
    yield from (file.read_bytes() for file in sorted(GOLDEN.glob("*/task*.json")))
    # Cover the methods and optional fields that no released scenario uses.
    parsed = [ReduceTask.from_json(task) for task in tasks]
    stepped = next(task for task in parsed if task.server and task.server.vectors)
    for name, method in built_in().items():
        task = stepped if method.needs_base else parsed[0]
        yield replace(
            task,
            method=Method(name, {one.name: one.default for one in method.parameters}),
            sources=tuple(replace(source, weight=1) for source in task.sources),
            tuning=replace(task.tuning, is_streamed=True, has_second_buffer=True),
            treatments=("u" if method.steps else "c").ljust(len(task.runs), "f"),
        ).to_json()
    yield replace(
        stepped,
        method=Method("Custom", {}, CustomFunction("own.py", "own", "0" * 64, NEEDS, {"q": 2}, 1)),
        sources=stepped.sources[:2],
        sites=Sites(("a", "b"), ({"loss": 1.0}, {}), (1.0, 2.0), (3.0,)),
    ).to_json()
    yield _with_two_parts(parsed[0]).to_json()
    yield _compressed(stepped).to_json()
    runs = tuple(Run("F32", start, start + 8) for start in (0, 16, 2**20))
    yield replace(next(task for task in parsed if task.measure), runs=runs).to_json()
    yield replace(
        ReduceResult.from_json(_stored("/shards/")[0][1]),
        outcome=Outcome.DENIED,
        refusal=Refusal(UrlKind.SOURCE, 0, 403, "AccessDenied"),
        faults=(Fault(FaultKind.OVERFLOW, 0),),
        variants=(Variant(1, 0, 1),),
    ).to_json()


def _compressed(task):
    """Return a task that adds one int8 update of 300 values to a base, and writes an int4 patch."""
    header, url = task.header, task.parts[0].url

    def output(number, size):
        return TaskOutput(header, (Part(number, 1, 0, size, url),))

    def reading(source, size):
        return replace(source, extents=(Extent(0, size, 0, 128),), factor=None)

    update, step = (spans_of([("F32", 0, 1200, encoding)]) for encoding in (INT8, INT4))
    base, residual = (reading(one, 1200) for one in (task.server.base, task.server.vectors[0]))
    return replace(
        task,
        method=Method("FedAvg"),
        sources=(replace(reading(task.sources[0], 520), encoding=0),),
        encodings=(update,),
        runs=(Run("F32", 0, 1200),),
        parts=output(0, 1200).parts,
        server=ServerStep(
            DELTAS, base, (residual,), (output(1, 1200),), Patch(step, output(2, 264))
        ),
    )


def pointers():
    for key, body in _stored("latest.json"):
        yield body
        yield replace(
            Pointer.from_json(body, key),
            state=SeriesState.COLLECTING,
            unusable=(md5(body),),
            validation=Validation(True, True, ("layers.*",), ("*.bias",), 1000),
        ).to_json()
    yield replace(Pointer.from_json(body, key), compression="Int4", buffers=("*.ema",)).to_json()


def url_files():
    for file in sorted(frozen.HERE.glob("releases/*/url-files.json")):
        yield from map(_without_queries, frozen.load(file.parent.name, file.name)["files"].values())


INVITATION = Invitation("north", "digits", "https://s3.example/b/p.access/north/0f.json?X=0", 2000)


def invitations():
    yield json.dumps(INVITATION.to_document()).encode()


def access_documents():
    yield Revocation("north", "removed").to_json()
    yield AccessDocument(INVITATION, 1500, 1000, None).to_json()
    for file in url_files():
        urls = UrlSet.from_json(file, "seed")
        yield AccessDocument(INVITATION, 1500, 1000, urls, urls.pointer, {"round": 1}).to_json()
