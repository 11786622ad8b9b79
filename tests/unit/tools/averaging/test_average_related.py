"""Reject or warn about inputs that do not belong together, and accept those that do."""

import json
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
import safetensors.numpy
from support.encoded_updates import encoded_checkpoint
from support.round_fixtures import bucket, store

from gradsharding import sdk
from gradsharding._tools.averaging.average import AverageRequest, execute_average
from gradsharding._tools.averaging.destination import LocalDestination
from gradsharding.cli import main
from gradsharding.errors import UpdateError

__all__ = ["bucket", "store"]

EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
DELTAS = {"gradsharding.content": "Deltas"}


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def normal(seed, shape=(4, 64)):
    return np.random.default_rng(seed).standard_normal(shape, "f4")


def folder(name, tensors=None, files=None, stem="", metadata=None):
    Path(name).mkdir()
    tensors = tensors or {EMBEDDING: normal(0)}
    safetensors.numpy.save_file(tensors, f"{name}/{stem}model.safetensors", metadata)
    for file, body in ({f"{stem}config.json": {}} | (files or {})).items():
        Path(name, file).write_bytes(body if isinstance(body, bytes) else json.dumps(body).encode())
    return name


def output():
    files = Path("out").glob("*.safetensors")
    return {k: v for file in files for k, v in safetensors.numpy.load_file(file).items()}


def ids(tokens, first=0):
    return {token: number for number, token in enumerate(tokens, first)}


def fast(tokens):
    added = [{"id": number, "content": token} for token, number in ids(tokens[2:], 2).items()]
    return {"tokenizer.json": {"model": {"vocab": ids(tokens[:2])}, "added_tokens": added}}


def unigram(tokens):
    return {"tokenizer.json": {"model": {"vocab": [[token, -1.0] for token in tokens]}}}


def slow(tokens):
    return {"vocab.json": ids(tokens[:2]), "added_tokens.json": ids(tokens[2:], 2)}


def word_piece(tokens):
    return {"vocab.txt": "\r\n".join(tokens).encode()}


def sentence_piece(tokens):
    added = {number: {"content": token} for token, number in ids(tokens[2:], 2).items()}
    return {"tokenizer.model": b"\n\x01", "tokenizer_config.json": {"added_tokens_decoder": added}}


LAYOUTS = [fast, unigram, slow, word_piece, sentence_piece]
TOKENS = ["a", "b", "<x>", "<y>"]
SWAPPED = ["a", "b", "<y>", "<x>"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_swapped_tokens_are_rejected(layout):
    names = [folder("a", files=fast(TOKENS)), folder("odd", files=layout(SWAPPED))]
    with pytest.raises(UpdateError, match=r"^odd: token 2 is '<y>'.*'<x>'"):
        sdk.average(names, "out")
    assert not Path("out").exists()


def test_input_without_vocabulary_does_not_hide_a_conflict():
    names = [folder("a", files={"tokenizer_config.json": {}}), folder("b", files=slow(TOKENS))]
    with pytest.raises(UpdateError, match=r"^c: token 2"):
        sdk.average([*names, folder("c", files=slow(SWAPPED))], "out.safetensors")


def test_tokenizer_in_a_store_is_compared_with_that_of_the_base(bucket):
    for path in Path(folder("delta", files=fast(SWAPPED), metadata=DELTAS)).iterdir():
        bucket.put(str(path), path.read_bytes())
    base, out = (
        folder("base", files=fast(TOKENS)),
        LocalDestination("out", overwrite=False, flag=""),
    )
    url = f"s3://{bucket.name}/delta"
    with pytest.raises(UpdateError, match=f"^{url}: token 2"):
        execute_average(AverageRequest([url], base=base), out, lambda _: bucket, max)


def test_equal_vocabularies_pass_in_any_format():
    names = [folder(layout.__name__, files=layout(TOKENS)) for layout in LAYOUTS]
    document = fast(TOKENS)["tokenizer.json"] | {"padding": {"length": 8}}
    text = json.dumps(document, indent=2, sort_keys=True).encode()
    names += [folder("indented", files={"tokenizer.json": text}), folder("none")]
    assert sdk.average(names, "out").warnings == ()


@pytest.mark.parametrize(
    "body", [b"", b"\xff{", b"[" * 100_000, [], {"model": {"vocab": [[], 3]}, "added_tokens": [1]}],
    ids=["empty", "binary", "deep", "list", "entries"],
)  # fmt: skip
def test_unknown_tokenizer_format_is_not_compared(body):
    names = [folder("a", files=fast(TOKENS)), folder("b", files={"tokenizer.json": body})]
    assert sdk.average(names, "out").warnings == ()


@pytest.mark.parametrize(
    ("first", "second", "detail"),
    [
        (fast(TOKENS), fast(TOKENS[:3]), "'<y>'"),
        (fast(TOKENS), fast([*TOKENS[:3], "<|reserved_special_token_0|>"]), "token 3"),
        ({"source.spm": b"1"}, {"source.spm": b"2"}, "source.spm"),
    ],
)
def test_doubtful_tokenizer_warns(first, second, detail):
    (warning,) = sdk.average([folder("a", files=first), folder("b", files=second)], "out").warnings
    assert (warning.code, detail in warning.message) == ("UnrelatedModels", True)


def test_fairseq_dictionary_starts_after_its_special_tokens():
    """PhoBERT and BERTweet list them in tokenizer_config.json only once they are saved again."""
    hub = {"vocab.txt": b"a 9\nb 5\n"}
    added = {0: {"content": "<s>"}, 1: {"content": "<pad>"}}
    saved = hub | {"tokenizer_config.json": {"added_tokens_decoder": added}}
    names = [folder("hub", files=hub), folder("saved", files=saved)]
    assert sdk.average(names, "out").warnings == ()
    with pytest.raises(UpdateError, match=r"^odd: token 4 is 'b'"):
        sdk.average([*names, folder("odd", files={"vocab.txt": b"b 9\na 5\n"})], "other")


def test_conflict_beyond_all_rows_only_warns():
    small = {"w": normal(0, (2, 2))}
    names = [folder("a", small, fast(TOKENS)), folder("b", small, fast(SWAPPED))]
    assert [one.code for one in sdk.average(names, "out").warnings] == ["UnrelatedModels"]


def test_tokenizer_files_of_all_kinds_are_copied():
    names = ["source.spm", "target.spm", "qwen.tiktoken", "bpe.codes", "prophetnet.tokenizer"]
    files = {name: name.encode() for name in names}
    assert sdk.average([folder(name, files=files) for name in "ab"], "out").warnings == ()
    assert {name: Path("out", name).read_bytes() for name in names} == files


def adapter(name, start, dtype="f4", metadata=None, **config):
    """Training has moved A as far as its initial size."""
    seed = int.from_bytes(name.encode())
    a, b = normal(start, (8, 256)) + normal(seed, (8, 256)), normal(seed + 1, (256, 8))
    tensors = {"q.lora_A.weight": a.astype(dtype), "q.lora_B.weight": b.astype(dtype)}
    return folder(name, tensors, {"adapter_config.json": config}, "adapter_", metadata)


@pytest.mark.parametrize("dtype", ["f4", "f2", ml_dtypes.bfloat16])
def test_only_adapters_from_different_starts_are_refused(dtype):
    names = [adapter("a", 0, dtype), adapter("b", 0, dtype)]
    assert sdk.average(names, "out").warnings == ()
    with pytest.raises(UpdateError, match="a and odd"):
        sdk.average([*names, adapter("odd", 1, dtype)], "mixed")
    assert not Path("mixed").exists()


def test_deltas_of_adapters_need_not_correlate():
    names = [adapter(name, start, metadata=DELTAS) for start, name in enumerate("ab")]
    assert sdk.average(names, "out").warnings == ()


@pytest.mark.parametrize(
    ("base", "revision", "detail"),
    [
        ("org/large", None, "'org/large' in b"),
        ("org/small", "v2", "'v2' in b"),
        ("small", "v1", None),
        ("/data/Small/", None, None),
        ("/hub/models--org--small/snapshots/0a1b", None, None),
        (None, None, None),
    ],
)
def test_only_adapters_of_different_base_models_warn(base, revision, detail):
    first = adapter("a", 0, base_model_name_or_path="org/small", revision="v1")
    second = adapter("b", 0, base_model_name_or_path=base, revision=revision)
    found = [(w.code, detail in w.message) for w in sdk.average([first, second], "out").warnings]
    assert found == ([("UnrelatedModels", True)] if detail else [])


def test_base_with_whole_model_folders_is_rejected(capsys):
    base, a, b = (folder(f"m{x}", {"w": np.full(4, x, "f4")}) for x in (10, 11, 13))
    assert main(["average", a, b, "--base", base, "-o", "out"]) == 2
    assert "m11: " in capsys.readouterr().err
    assert not Path("out").exists()


def test_base_with_whole_model_file_is_rejected():
    tuned = folder("tuned", {EMBEDDING: normal(0) + normal(1) / 10}) + "/model.safetensors"
    with pytest.raises(UpdateError, match=f"^{tuned}: .*whole model"):
        sdk.average([tuned], "out", base=folder("base"))


def test_unmarked_delta_in_a_model_folder_is_added():
    result = sdk.average([folder("d", {EMBEDDING: normal(1) / 10})], "out", base=folder("base"))
    assert [one.code for one in result.warnings] == ["MixedContent"]
    assert np.array_equal(output()[EMBEDDING], normal(0) + normal(1) / 10)


def test_delta_of_a_counter_that_doubles_is_no_sign_of_weights():
    seen = {"tokens_seen": np.array([1e6], "f4")}
    base = folder("base", {EMBEDDING: normal(0), "head": normal(2)} | seen)
    delta = folder("d", {EMBEDDING: normal(1) / 10, "head": normal(3) / 10} | seen)
    sdk.average([delta], "out", base=base)
    assert np.array_equal(output()[EMBEDDING], normal(0) + normal(1) / 10)


def tied(value, *copies):
    return {"norm.weight": np.full(3, value, "f4")} | {
        name: np.full((4, 64), value, "f4") for name in (EMBEDDING, *copies)
    }


def assert_tied(value):
    assert {k: set(v.flat) for k, v in output().items()} == {k: {value} for k in tied(0)}


@pytest.mark.parametrize("holders", ["a", "c", "ab"])
def test_tied_copy_in_some_inputs_is_left_out(holders):
    values = {"a": 1, "b": 2, "c": 6}
    names = [folder(n, tied(x, *[HEAD] * (n in holders))) for n, x in values.items()]
    assert sdk.average(names, "out").warnings == ()
    assert_tied(3)


@pytest.mark.parametrize("position", [0, 1, 2])
def test_tied_copy_may_fill_a_shard(position):
    def sharded(name, groups):
        Path(name).mkdir()
        for file, body in encoded_checkpoint(groups, {}, {}).items():
            Path(name, file).write_bytes(body)
        return name

    groups = [{name: values} for name, values in tied(1).items()]
    groups.insert(position, {HEAD: tied(1)[EMBEDDING]})
    sdk.average([sharded("a", groups), "a", folder("b", tied(7))], "out")
    assert_tied(3)


@pytest.mark.parametrize(("in_base", "in_delta"), [([HEAD], []), ([], [HEAD])])
def test_tied_copy_in_only_the_base_or_the_delta(in_base, in_delta):
    delta = folder("delta", tied(2, *in_delta), metadata=DELTAS)
    sdk.average([delta], "out", base=folder("base", tied(10, *in_base)))
    assert_tied(12)


@pytest.mark.parametrize(
    ("extra", "config"),
    [
        ({HEAD: np.append(np.ones(255, "f4"), np.float32(2)).reshape(4, 64)}, {}),
        ({HEAD: np.ones((4, 64), "f4")}, {"tie_word_embeddings": False}),
        ({"other_norm.weight": np.ones(3, "f4")}, {}),
    ],
    ids=["differs", "untied", "equal-by-chance"],
)
def test_extra_tensor_that_is_not_tied_is_rejected(extra, config):
    names = [folder("a", tied(1) | extra, {"config.json": config}), folder("b", tied(3))]
    with pytest.raises(UpdateError, match=next(iter(extra))):
        sdk.average(names, "out")


def tuned(name, seed, factor=1):
    return folder(name, {EMBEDDING: normal(0) + factor * normal(seed) / 100})


def test_diverged_input_is_refused_unless_the_method_is_robust():
    names = [tuned("a", 1), tuned("b", 2), tuned("odd", 3, 1e6)]
    with pytest.raises(UpdateError, match=r"^odd: .*far larger than the other.*--exclude"):
        sdk.average(names, "out")
    sdk.average(names, "out", method="FedMedian")
    assert np.allclose(output()[EMBEDDING], normal(0), atol=0.1)


def test_delta_among_whole_models_is_refused_beside_a_sharded_base():
    Path("base").mkdir()
    groups = [{"bias": np.zeros(2, "f4")}, {EMBEDDING: normal(0)}]
    for file, body in encoded_checkpoint(groups, {}, {}).items():
        Path("base", file).write_bytes(body)
    names = [
        folder("a", groups[0] | groups[1]),
        folder("odd", groups[0] | {EMBEDDING: normal(1) / 100}),
    ]
    with pytest.raises(UpdateError, match=r"^odd: .*content='Weights'"):
        sdk.average(names, "out", base="base", content="Weights")


def test_first_inputs_config_does_not_overrule_the_others():
    names = [
        adapter(name, 0, peft_type="LORA", lora_alpha=x)
        for name, x in (("odd", 4), ("a", 8), ("b", 8))
    ]
    with pytest.raises(UpdateError, match=r"^odd: .*'lora_alpha' is 4"):
        sdk.average(names, "out")
