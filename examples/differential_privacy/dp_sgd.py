"""Run Opacus' DP-SGD on a model that an adversary chose, with the system's random numbers."""

import os
import warnings
from collections.abc import Callable
from math import prod

import numpy as np
import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm


def secure_uniform(*shape: int) -> torch.Tensor:
    """Draw from the open interval (0, 1). PyTorch's generators are not cryptographically secure."""
    words = np.frombuffer(os.urandom(8 * prod(shape)), np.uint64)
    return torch.from_numpy(((words >> 12) + 0.5) / 2**52).reshape(shape)


def secure_normal(*shape: int) -> torch.Tensor:
    """Draw from N(0, 1) as a sum of four samples, which hinders attacks on the low bits."""
    return torch.special.ndtri(secure_uniform(4, *shape)).sum(dim=0) / 2


def sample(count: int, rate: float) -> torch.Tensor:
    """Choose each record independently, as the accountant assumes. The batch may be empty."""
    return secure_uniform(count) < rate


class SecureOptimizer(DPOptimizer):
    """Opacus' optimizer, with secure noise and a bound on gradients that are not finite."""

    def pre_step(self, closure: Callable[[], float] | None = None) -> bool:
        # Without a backward pass, the batch was empty. One zero gradient leaves only the noise.
        if all(parameter.grad_sample is None for parameter in self.params):
            for parameter in self.params:
                parameter.grad_sample = parameter.new_zeros((1, *parameter.shape))
        return bool(super().pre_step(closure))

    def clip_and_accumulate(self) -> None:
        # A crafted model can overflow on one chosen record. Clipping keeps that NaN, and the site's
        # dropout would reveal the record.
        for parameter in self.params:
            parameter.grad_sample.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
        super().clip_and_accumulate()

    def add_noise(self) -> None:
        deviation = self.noise_multiplier * self.max_grad_norm
        for parameter in self.params:
            noise = deviation * secure_normal(*parameter.shape)
            # The sum is in float64, which some devices lack, such as Apple's GPUs.
            noisy = (parameter.summed_grad.cpu() + noise).to(parameter.dtype)
            parameter.grad = noisy.to(parameter.device)


def make_private(
    model: nn.Module, optimizer: torch.optim.Optimizer, noise: float, max_norm: float
) -> tuple[GradSampleModule, SecureOptimizer]:
    """Wrap a model and its optimizer. The loss must be a sum over the batch.

    Raises:
        ValueError: A layer mixes the records of a batch, or keeps traces of them without noise.
    """
    for name, layer in model.named_modules():
        # Opacus' own validation skips layers without trainable parameters.
        if isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False):
            raise ValueError(f"layer {name} uses batch statistics: use GroupNorm or LayerNorm")
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
            raise ValueError(
                f"layer {name} rescales the rows that it looks up, which reveals the tokens that "
                "occur: remove max_norm"
            )
    # PyTorch warns about Opacus' hook on the first layer, whose input needs no gradient.
    warnings.filterwarnings("ignore", "Full backward hook is firing")
    private_model = GradSampleModule(model, loss_reduction="sum")
    # A mean would divide by the expected batch size, which depends on the number of records.
    private_optimizer = SecureOptimizer(
        optimizer,
        noise_multiplier=noise,
        max_grad_norm=max_norm,
        expected_batch_size=None,
        loss_reduction="sum",
    )
    return private_model, private_optimizer
