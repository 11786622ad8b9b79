"""A client process with its own digits and presigned URLs, but no credentials or endpoint.

    python digits_client.py URLS.json DIGITS.npz NUMBER SEED FAULTY

It sends NaN when the round number modulo FAULTY equals NUMBER. Its last output line is the final
state of the series.
"""

import sys
import tempfile
from pathlib import Path

import numpy as np
import safetensors.numpy

from gradsharding._tools.demo.training import Examples, Schedule, train
from gradsharding.client import Federation, TooLate

SCHEDULE = Schedule(epochs=1, batch=16, rate=0.1)
POLL_SECONDS = 0.5


def updated(model, examples, seed, number, round_):
    """Train a client's update for one round, deterministically."""
    return train(model, examples, SCHEDULE, (seed, round_, number))


def main(urls, digits, number, seed, faulty):
    number, seed, faulty = int(number), int(seed), int(faulty)
    with np.load(digits) as arrays:
        examples = Examples(arrays["x"], arrays["y"])
    federation = Federation(urls=urls)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "model.safetensors"
        while not (now := federation.wait(poll_seconds=POLL_SECONDS)).has_ended:
            federation.download(file)
            model = safetensors.numpy.load_file(file)
            if now.round % faulty == number:
                update = {name: np.full_like(values, np.nan) for name, values in model.items()}
            else:
                update = updated(model, examples, seed, number, now.round)
            try:
                federation.upload(update, num_examples=len(examples))
                print(f"round {now.round}: sent", flush=True)
            except TooLate as late:
                print(late, flush=True)
    print(now.state, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
