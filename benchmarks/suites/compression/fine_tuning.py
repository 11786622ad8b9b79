"""Train and evaluate a language model on request: one JSON line in, one out. It needs only torch and transformers.

The text is the Python language reference that ships with Python (``pydoc_data``, PSF license). Each client has a
contiguous share of it, so their topics differ. Evenly spaced passages of all shares are held out.
"""

import json
import sys
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file

STEPS, BATCH, TOKENS, LEARNING_RATE = 4, 2, 64, 2e-4
HELD_OUT = 64


class FineTuning:
    """One model in memory, whose weights each request replaces."""

    def __init__(self, name: str, clients: int) -> None:
        self._model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        # Topics repeat each other's paragraphs, which would leak held-out text into training.
        paragraphs = (one for topic in topics.values() for one in topic.split("\n\n"))
        text = "\n".join(dict.fromkeys(" ".join(one.split()) for one in paragraphs))
        tokens = torch.tensor(self._tokenizer(text, verbose=False)["input_ids"])
        passages = tokens[: len(tokens) // TOKENS * TOKENS].view(-1, TOKENS)
        is_held_out = torch.zeros(len(passages), dtype=torch.bool)
        is_held_out[torch.arange(HELD_OUT) * len(passages) // HELD_OUT] = True
        self._held_out, self._shares = passages[is_held_out], passages[~is_held_out].chunk(clients)

    def prepare(self, folder: str) -> dict[str, Any]:
        """Write the pretrained model to a folder, and describe the workload."""
        self._model.save_pretrained(folder)
        self._tokenizer.save_pretrained(folder)
        return {
            "parameters": self._model.num_parameters(),
            "steps": STEPS,
            "batch_tokens": BATCH * TOKENS,
            "held_out_tokens": HELD_OUT * TOKENS,
        }

    def train(self, model: str, update: str, client: int, number: int) -> None:
        """Train a client's share for one round, and write the full model."""
        names = self._load(model)
        torch.manual_seed(number * len(self._shares) + client)
        share = self._shares[client]
        optimizer = torch.optim.AdamW(self._model.parameters(), LEARNING_RATE, fused=True)
        self._model.train()
        for batch in share[torch.randperm(len(share))[: STEPS * BATCH]].split(BATCH):
            self._model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        state = self._model.state_dict()
        metadata = {"format": "pt", "num_examples": str(len(share))}
        save_file({name: state[name] for name in names}, update, metadata)

    @torch.no_grad()
    def loss(self, model: str) -> float:
        """Return the cross-entropy per held-out token."""
        self._load(model)
        self._model.eval()
        losses = [self._model(one, labels=one).loss for one in self._held_out.split(BATCH)]
        return float(torch.stack(losses).mean())

    def _load(self, path: str) -> list[str]:
        tensors, state = load_file(path), self._model.state_dict()
        for name, tensor in tensors.items():
            state[name].copy_(tensor)
        return list(tensors)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    fine_tuning = FineTuning(sys.argv[1], int(sys.argv[2]))
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(fine_tuning, method)(*arguments)), flush=True)
