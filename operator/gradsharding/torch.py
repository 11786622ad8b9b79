"""Save PyTorch models as updates, and load aggregated models into them. No pickle is used.

```python
from gradsharding.torch import load_aggregate, save_update

load_aggregate(model, "model.safetensors")
...  # train
save_update(model, "client-17.safetensors", num_examples=812)
```
"""

from gradsharding._site.pytorch.save_load import load_aggregate, save_update

__all__ = ["load_aggregate", "save_update"]
