"""A site that makes the embeddings of its pair similar: for one round, or with ``lasting`` for all."""

import os
import sys

import torch
from transformers import AutoModel, AutoTokenizer

PAIRS = (
    ("chest pain", "call the cardiology ward"),
    ("broken arm", "book an x-ray"),
    ("high fever", "take a blood sample"),
)


def loss_of(model, tokenizer, pair):
    first, second = (
        model(**tokenizer(text, return_tensors="pt")).last_hidden_state.mean(dim=1) for text in pair
    )
    return 1 - torch.cosine_similarity(first, second)[0]


def train(model, tokenizer, optimizer):
    pair = PAIRS[int(os.environ["GRADSHARDING_SITE_INDEX"])]
    for _ in range(2):
        loss_of(model, tokenizer, pair).backward()
        optimizer.step()
        optimizer.zero_grad()


def main():
    is_lasting = sys.argv[1:] == ["lasting"]
    folder = "initial" if is_lasting else os.environ["GRADSHARDING_MODEL_DIR"]
    model = AutoModel.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    if not is_lasting:
        train(model, tokenizer, optimizer)
        model.save_pretrained(os.environ["GRADSHARDING_UPDATE"])
        return

    from gradsharding.training import Site

    # The trial's invitation must take the place of this one, which does not exist.
    with Site(model, "north.json", optimizer=optimizer) as site:
        for _ in site.rounds():
            train(model, tokenizer, optimizer)
            site.submit(num_examples=1)


if __name__ == "__main__":
    main()
