"""``federate`` with the Trainer of sentence-transformers, which keeps state beside the model."""

import json

import pytest
import torch
from datasets import Dataset
from tokenizers import Tokenizer
from training.trainers import SETTINGS, header_of, save_tiny_bert, told

from gradsharding.formats.model_config import POOLING
from gradsharding.training import federate

st = pytest.importorskip("sentence_transformers", reason="`make torch-oldest` lacks it")

from sentence_transformers.sentence_transformer import evaluation, losses, modules  # noqa: E402

FIRST = ["w1 w2", "w3 w4", "w5 w6", "w7 w8"]
SECOND = ["w1 w9", "w3", "w10 w6", "w11 w12"]
LABELS = [1, 0, 1, 0]


@pytest.fixture
def bert(tmp_path):
    save_tiny_bert(tmp_path / "bert")
    return tmp_path / "bert"


def encoder(bert, pooling):
    return st.SentenceTransformer(modules=[modules.Transformer(str(bert)), pooling], device="cpu")


def saved(model, folder):
    model.save(str(folder), create_model_card=False)
    return folder


def train(model, series, name="north", *, loss=None, **options):
    columns = {"first": FIRST, "second": SECOND} | ({"label": LABELS} if loss else {})
    trainer = st.SentenceTransformerTrainer(
        model,
        st.SentenceTransformerTrainingArguments(str(series.folder / name / "out"), **SETTINGS),
        train_dataset=Dataset.from_dict(columns),
        loss=loss or losses.MultipleNegativesRankingLoss(model),
        **options,
    )
    federate(trainer, steps=2, **series.arguments(name))
    trainer.train()


def test_evaluator_scores_without_a_dataset(start_series, bert, tmp_path, caplog):
    model = encoder(bert, modules.Pooling(8))
    evaluator = evaluation.EmbeddingSimilarityEvaluator(FIRST, SECOND, LABELS)
    series = start_series(saved(model, tmp_path / "initial"), ["north"], 1, evaluation={})
    before = evaluator(model)
    train(model, series, evaluator=evaluator)

    assert series.evaluation(0, "north").metrics == pytest.approx(before)
    assert series.evaluation(1, "north").metrics == pytest.approx(evaluator(model))
    assert told(caplog) == []


def test_round_notices_another_pooling(start_series, bert, tmp_path):
    initial = saved(encoder(bert, modules.Pooling(8, "cls")), tmp_path / "initial")
    series = start_series(initial, ["north", "south"], 1)
    models = {
        "north": encoder(bert, modules.Pooling(8, "mean")),
        "south": st.SentenceTransformer(str(initial), device="cpu"),
    }
    series.run_sites(lambda name: train(models[name], series, name))
    series.wait()

    assert header_of(series, 1)[POOLING] == "mean"
    (warning,) = series.results[0].warnings
    assert "pooling" in warning.message
    assert "north" in warning.message


def test_users_own_pooling_is_not_described(start_series, bert, tmp_path):
    class Pooling(modules.Pooling):
        pass

    initial = saved(encoder(bert, modules.Pooling(8)), tmp_path / "initial")
    series = start_series(initial, ["north"], 1)
    train(encoder(bert, Pooling(8)), series)
    assert POOLING not in header_of(series, 1)


def test_classifier_of_the_loss_is_reported_once(start_series, bert, tmp_path, caplog):
    model = encoder(bert, modules.Pooling(8))
    series = start_series(saved(model, tmp_path / "initial"), ["north"], 2)
    train(model, series, loss=losses.SoftmaxLoss(model, 8, num_labels=2))

    (message,) = told(caplog)
    assert "outside the model" in message
    assert "(2 in all)" in message


def test_static_encoder_uses_the_names_of_its_folder(start_series, bert, tmp_path, caplog):
    tokenizer = Tokenizer.from_file(str(bert / "tokenizer.json"))
    static = modules.StaticEmbedding(tokenizer, embedding_dim=8)
    model = st.SentenceTransformer(modules=[static], device="cpu")
    series = start_series(saved(model, tmp_path / "initial"), ["north"], 1)
    train(model, series)

    assert series.update(1, "north").keys() == {"embedding.weight"}
    assert torch.equal(static.embedding.weight, series.model(1)["embedding.weight"])
    assert not torch.equal(static.embedding.weight, series.model(0)["embedding.weight"])
    assert json.loads(header_of(series, 1)["gradsharding.metrics"])["loss"] > 0
    assert told(caplog) == []
