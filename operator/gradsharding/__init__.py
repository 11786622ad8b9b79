"""GradsSharding: serverless aggregation for federated learning.

Public modules for a coordinator:

- ``sdk``: run, plan and verify rounds and series.
- ``trials``: simulate a federation on one machine.
- ``privacy``: account for differential privacy.

For a site:

- ``training``: take part from a PyTorch loop or a Hugging Face Trainer.
- ``client``: upload updates, download models and follow a series.
- ``torch``, ``keras``, ``jax``, ``numpy`` and ``formats.serialize``: save updates and load models.

For both:

- ``flower`` and ``nvflare``: adapt an existing app or job.
- ``api.pointer``: the state that a series announces.
- ``errors``: the exceptions.

The other modules are internal. CONTRIBUTING.md has a map of them.
"""

from gradsharding_reducer import __version__

__all__ = ["__version__"]
