"""A small ViT. ``save_pretrained`` writes its tensors under names that the module does not have."""

import copy

import pytest
import torch
from models import reference
from models.server import warning_codes
from models.training import digits, trained
from transformers import AutoConfig, AutoModelForImageClassification, Trainer, TrainingArguments

from gradsharding.torch import load_aggregate, save_update

SIZE = 16
SHARES = (slice(0, 48), slice(48, 112), slice(112, 192))


def run(model, share=slice(0, 192)):
    images, labels = digits(SIZE)
    return model(pixel_values=images[share], labels=labels[share])


@pytest.fixture(scope="module")
def initial(server, tmp_path_factory):
    config = AutoConfig.from_pretrained(
        "google/vit-base-patch16-224",
        image_size=SIZE,
        patch_size=8,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        id2label={digit: str(digit) for digit in range(10)},
        label2id={str(digit): digit for digit in range(10)},
    )
    torch.manual_seed(0)
    model = AutoModelForImageClassification.from_config(config).eval()
    model.save_pretrained(folder := tmp_path_factory.mktemp("vit"))
    server.copy(folder, "base/")
    return model


@pytest.fixture(scope="module")
def clients(initial):
    return [
        trained(initial, lambda model, _, share=share: run(model, share).loss, 10, lr=3e-3)
        for share in SHARES
    ]


@torch.no_grad()
def check(folder, initial, expected):
    """Check a downloaded model, as loaded by transformers and by ``load_aggregate``."""
    loaded, report = AutoModelForImageClassification.from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values())
    updated = copy.deepcopy(initial)
    load_aggregate(updated, folder / "model.safetensors")
    for model in (loaded, updated):
        torch.testing.assert_close(run(model).logits, run(expected).logits)
    before, after = run(initial).loss, run(loaded).loss
    print(f"loss {before:.3f} -> {after:.3f}")
    assert after < before


def test_folders_from_save_pretrained(server, initial, clients, tmp_path):
    examples = [share.stop - share.start for share in SHARES]
    for name, client, count in zip("abc", clients, examples, strict=True):
        client.save_pretrained(tmp_path / name)
        server.upload(tmp_path / name, f"folders/{name}", num_examples=count)
    _, folder = server.aggregate("folders/", 3, configFrom="base/")
    check(folder, initial, reference.averaged(initial, clients, examples))


def test_deltas_from_base_of_save_pretrained(server, initial, clients, tmp_path):
    initial.save_pretrained(tmp_path)
    for name, client in zip("abc", clients, strict=True):
        update = save_update(
            client,
            tmp_path / f"{name}.safetensors",
            num_examples=1,
            as_delta=tmp_path / "model.safetensors",
        )
        server.upload(update, f"deltas/{update.name}")
    _, folder = server.aggregate(
        "deltas/",
        3,
        updates={"content": "Deltas"},
        aggregation={"method": "FedAvgM", "base": {"key": "base/model.safetensors"}},
        configFrom="base/",
    )
    check(folder, initial, reference.averaged(initial, clients, [1, 1, 1]))


def test_trainer_checkpoints_are_not_clients(server, initial, tmp_path):
    images, labels = digits(SIZE)
    clients = []
    for name, share, save_steps in zip("abc", SHARES, (5, 10, 100), strict=True):
        arguments = TrainingArguments(
            tmp_path / name,
            max_steps=10,
            save_steps=save_steps,
            learning_rate=3e-3,
            per_device_train_batch_size=48,
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
        )
        data = [
            {"pixel_values": image, "labels": label}
            for image, label in zip(images[share], labels[share], strict=True)
        ]
        trainer = Trainer(copy.deepcopy(initial), arguments, train_dataset=data)
        trainer.train()
        trainer.save_model()
        clients.append(trainer.model)
        server.copy(tmp_path / name, f"trainer/{name}/")
    assert len(list(tmp_path.glob("a/checkpoint-*/model.safetensors"))) == 2

    result, folder = server.aggregate(
        "trainer/", 3, aggregation={"weighting": "Uniform"}, configFrom="base/"
    )

    assert warning_codes(result) == {"FilesLeftOut"}
    assert result.participants == tuple(f"trainer/{name}/model.safetensors" for name in "abc")
    check(folder, initial, reference.averaged(initial, clients, [1, 1, 1]))
