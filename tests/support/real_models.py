"""The tensors and files of four published checkpoints, which the benchmarks define."""

import sys
from pathlib import Path

# Appended, so that the benchmark packages cannot shadow other modules.
sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))

from harness.real_models import (
    INDEX,
    Checkpoint,
    data_bytes,
    deepseek_v3,
    file_start,
    kimi_k2,
    llama_70b,
    llama_405b,
)

__all__ = [
    "INDEX",
    "Checkpoint",
    "data_bytes",
    "deepseek_v3",
    "file_start",
    "kimi_k2",
    "llama_70b",
    "llama_405b",
]
