"""Compare the round's result with the gradient of all sites' examples in one batch."""

import safetensors.torch
import torch
from task import SITES, gradient

combined = [example for examples in SITES.values() for example in examples]
mean = safetensors.torch.load_file("mean.safetensors")

# PyTorch adds in another order for another batch, so the last bits differ.
torch.testing.assert_close(mean, gradient(combined), rtol=1e-5, atol=1e-5)
count = sum(tensor.numel() for tensor in mean.values())
print(f"All {count:,} values match the gradient of the combined batch.")
