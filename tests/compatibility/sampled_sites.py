"""The sites of a sampled series, one after another, as a program that uses only the public API.

Usage: python sampled_sites.py FOLDER FIRST_ROUND LAST_ROUND

Each subfolder of FOLDER is a site. East has no data, so it sits out every round that samples it.
"""

import sys
from contextlib import ExitStack
from pathlib import Path

from gradsharding.client import Federation, load

EVALUATOR = "west-coast"
PATIENCE = 120
IDEAL_BIAS = 14.0
"""Each round adds 1 to a bias of about 9, so the best model is an early one."""


def next_model(site, folder):
    pointer = site.wait(timeout_seconds=PATIENCE, poll_seconds=0.05)
    site.download(folder / "model.safetensors")
    return pointer, load(folder / "model.safetensors")


def score(site, folder):
    pointer, model = next_model(site, folder)
    loss = abs(float(model["bias"][0]) - IDEAL_BIAS)
    site.submit_evaluation({"loss": loss}, num_examples=10)
    return pointer


def train(site, folder):
    _, model = next_model(site, folder)
    if folder.name == "east":
        site.sit_out()
    else:
        site.upload({name: tensor + 1 for name, tensor in model.items()}, num_examples=1)


def main(root, first_round, last_round):
    with ExitStack() as stack:
        sites = {}
        for folder in root.iterdir():
            site = Federation(urls=folder / "invitation.json", state_dir=folder / "state")
            sites[folder.name] = stack.enter_context(site)
        for _ in range(first_round, last_round + 1):
            pointer = score(sites[EVALUATOR], root / EVALUATOR)
            for name in pointer.sample:
                train(sites[name], root / name)
        if last_round == pointer.rounds:
            score(sites[EVALUATOR], root / EVALUATOR)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
