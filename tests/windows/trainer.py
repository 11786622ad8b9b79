"""Add a site's fixed step to the model: ``trainer.py SITE EXAMPLES [MOUNT SERVER]``."""

import os
import sys

import numpy as np

from gradsharding.client import load
from gradsharding.numpy import save_update

site, examples, *folders = sys.argv[1:]
print(f"training on {sys.platform} with NumPy {np.__version__}")
trained = load(os.environ["GRADSHARDING_MODEL"])["w"] + np.load(f"{site}.npy")
update = os.environ["GRADSHARDING_UPDATE"]
if folders:
    # A job on another node writes to the file server, unseen by the cache of join's node.
    mount, server = folders
    assert update.startswith(mount)
    update = server + update.removeprefix(mount)
save_update({"w": trained}, update, num_examples=int(examples))
