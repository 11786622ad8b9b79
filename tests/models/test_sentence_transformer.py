"""A sentence-transformers model, whose folder has modules in subfolders."""

import torch
from models import reference
from models.training import trained
from sentence_transformers import SentenceTransformer

NAME = "sentence-transformers/all-MiniLM-L6-v2"
PAIRS = (("chest pain", "call the cardiology ward"), ("broken arm", "book an x-ray"))
"""One pair per client, whose embeddings should become similar."""
EXAMPLES = (2, 3)


def loss(model, pair):
    first, second = model(model.preprocess(list(pair)))["sentence_embedding"]
    return 1 - torch.cosine_similarity(first, second, dim=0)


def test_fine_tuning(server, tmp_path):
    initial = SentenceTransformer(NAME, device="cpu", config_kwargs={"num_hidden_layers": 2}).eval()
    # The loader falls back to mean pooling, which would hide a missing 1_Pooling/config.json.
    initial[1].pooling_mode = "max"
    initial.save(str(tmp_path / "base"), create_model_card=False)
    server.copy(tmp_path / "base", "base/")
    clients = [
        trained(initial, lambda model, _, pair=pair: loss(model, pair), 3, lr=1e-4)
        for pair in PAIRS
    ]
    for name, client, examples in zip("ab", clients, EXAMPLES, strict=True):
        client.save(str(tmp_path / name), create_model_card=False)
        server.upload(tmp_path / name, f"updates/{name}", num_examples=examples)

    _, folder = server.aggregate("updates/", 2, configFrom="base/")

    model = SentenceTransformer(str(folder), device="cpu").eval()
    expected = reference.averaged(initial, clients, EXAMPLES)
    for pair in PAIRS:
        torch.testing.assert_close(model.encode(list(pair)), expected.encode(list(pair)))
        before, after = loss(initial, pair).item(), loss(model, pair).item()
        print(f"loss {before:.3f} -> {after:.3f}")
        assert after < before
