"""Take part in a series from inside a PyTorch training process.

```python
with Site(model, optimizer=optimizer) as site:  # reads GRADSHARDING_INVITATION
    for round in site.rounds():
        ...  # train
        site.submit(num_examples=812)
```
"""

from importlib.util import find_spec

if find_spec("torch") is None:
    raise ModuleNotFoundError(
        "gradsharding.training needs PyTorch: install it with `pip install torch`", name="torch"
    )

from gradsharding._site.training.current_round import Round
from gradsharding._site.training.errors import RankFailed, SeriesFailed
from gradsharding._site.training.site import Site
from gradsharding._site.training.trainer.federating import federate

__all__ = ["RankFailed", "Round", "SeriesFailed", "Site", "federate"]
