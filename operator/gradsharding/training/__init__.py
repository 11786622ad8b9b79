"""Take part in a series from inside a PyTorch training process.

```python
with Site(model, optimizer=optimizer) as site:  # reads GRADSHARDING_INVITATION
    for round in site.rounds():
        ...  # train
        site.submit(num_examples=812)
```

Start reading at ``site``. It runs on every rank, and keeps the ranks in step through ``ranks``.
Only rank 0 talks to the store: ``exchange`` runs the steps of a ``Participant`` in a thread, and
``weights`` moves values between their files and the model. The package ``trainer`` lets
Hugging Face's Trainer drive a site.
"""

from importlib.util import find_spec

if find_spec("torch") is None:
    raise ModuleNotFoundError(
        "gradsharding.training needs PyTorch: install it with `pip install torch`", name="torch"
    )

from gradsharding.training.current_round import Round
from gradsharding.training.errors import RankFailed, SeriesFailed
from gradsharding.training.site import Site
from gradsharding.training.trainer.federating import federate

__all__ = ["RankFailed", "Round", "SeriesFailed", "Site", "federate"]
