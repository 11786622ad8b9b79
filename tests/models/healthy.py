"""Networks that train well with Int1, in the cheapest form that still learns."""

from pydoc_data.topics import topics

import torch
from sklearn.datasets import load_digits
from support.compression.workloads import Workload
from torch import nn

SITES = 2
"""Few sites are the hard case, because their errors hardly cancel."""


def _workload(network, loss, data, optimizer, *, steps, batch, held_out):
    frozen = {
        name
        for name, parameter in network.named_parameters(remove_duplicate=False)
        if not parameter.requires_grad
    }
    tensors = {
        name: tensor.detach().numpy()
        for name, tensor in (*network.named_parameters(), *network.named_buffers())
        if tensor.is_floating_point() and name not in frozen
    }

    def load(model):
        for name, values in tensors.items():
            values[...] = model[name]

    def train(model, site):
        load(model)
        network.train()
        descent = optimizer(network.parameters())
        own = data[held_out + site :: SITES]
        for _ in range(steps):
            loss(own[torch.randint(len(own), (batch,))]).backward()
            descent.step()
            descent.zero_grad()
        return tensors

    def score(model):
        load(model)
        network.eval()
        with torch.no_grad():
            return -float(loss(data[:held_out]))

    initial = {name: values.copy() for name, values in tensors.items()}
    return Workload(initial, train, score, SITES)


def _adamw(rate):
    return lambda parameters: torch.optim.AdamW(parameters, rate, fused=True)


def _sgd(rate):
    return lambda parameters: torch.optim.SGD(parameters, rate, momentum=0.9)


def _tokens(name, topic):
    from transformers import AutoTokenizer

    text = " ".join(topics[topic].split())
    tokens = AutoTokenizer.from_pretrained(name).encode(text, return_tensors="pt", verbose=False)
    return tokens[0].unfold(0, size=24, step=24)


def _shuffled(rows):
    return rows[torch.randperm(len(rows))]


def distilgpt2(*, lora=False):
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    name = "distilbert/distilgpt2"
    network = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    if lora:
        network = get_peft_model(network, LoraConfig(r=8, fan_in_fan_out=True))

    def loss(rows):
        return network(input_ids=rows, labels=rows).loss

    data = _shuffled(_tokens(name, "compound"))
    optimizer = _adamw(2e-3 if lora else 5e-5)
    return _workload(network, loss, data, optimizer, steps=2, batch=1, held_out=8)


def lora():
    return distilgpt2(lora=True)


def minilm():
    """Tell two chapters apart. Most rows of the 384-wide embeddings are never used."""
    from transformers import AutoModelForSequenceClassification

    name = "sentence-transformers/all-MiniLM-L6-v2"
    network = AutoModelForSequenceClassification.from_pretrained(name)
    chapters = [_tokens(name, topic)[:150] for topic in ("compound", "string-methods")]
    labeled = [nn.functional.pad(rows, (0, 1), value=label) for label, rows in enumerate(chapters)]

    def loss(rows):
        return network(input_ids=rows[:, :-1], labels=rows[:, -1]).loss

    data = _shuffled(torch.cat(labeled))
    return _workload(network, loss, data, _adamw(1e-4), steps=2, batch=4, held_out=32)


def _on_digits(network, optimizer):
    pixels, labels = load_digits(return_X_y=True)
    images = torch.tensor(pixels / 16, dtype=torch.float32).reshape(-1, 1, 8, 8)
    targets = torch.tensor(labels)

    def loss(rows):
        return nn.functional.cross_entropy(network(images[rows]), targets[rows])

    data = torch.randperm(len(labels))
    return _workload(network, loss, data, optimizer, steps=5, batch=16, held_out=300)


def cnn():
    layers = []
    for inputs, outputs in ((1, 16), (16, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3), nn.BatchNorm2d(outputs), nn.ReLU()]
    head = [nn.Flatten(), nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10)]
    return _on_digits(nn.Sequential(*layers, *head), _sgd(0.05))


def relu_mlp():
    """Blank pixels and dead units leave columns and rows unchanged."""
    layers = [nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 10)]
    return _on_digits(nn.Sequential(nn.Flatten(), *layers), _adamw(1e-2))
