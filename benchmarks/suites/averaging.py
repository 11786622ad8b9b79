"""Time the mean of several model folders, and measure peak memory, in whole processes.

    python -m benchmarks average [--torch PYTHON] [--mergekit PYTHON]

The inputs are in the page cache. The systems take turns, and each time is divided by the time of
``gradsharding average`` in the same repetition. Only that command waits for the disk (fsync), so
the time to flush each output afterwards is reported separately.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from harness.arguments import parser_for, positive
from harness.machine import command, machine

if TYPE_CHECKING:
    import argparse

OURS = "gradsharding average"
HIDDEN = 2048
_DTYPES = {"F32": ("float32", 4), "BF16": ("bfloat16", 2)}

TORCH_SCRIPT = """
import sys
from safetensors.torch import load_file, save_file
*folders, output = sys.argv[1:]
models = [load_file(f"{folder}/model.safetensors") for folder in folders]
mean = {}
for name, first in models[0].items():
    total = first.float()
    for model in models[1:]:
        total += model[name]
    mean[name] = total.div_(len(models)).to(first.dtype)
save_file(mean, f"{output}/model.safetensors")
"""

MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""
"""A child inherits the peak memory of its parent, so a small process starts each system."""


class Run(NamedTuple):
    """The measurements of one process. ``flush`` is the time to fsync its output afterwards."""

    seconds: float
    cpu_seconds: float
    flush: float
    peak_mib: float


def llama_shapes(layers: int) -> dict[str, tuple[int, ...]]:
    """List the tensors of a Llama model, since mergekit needs a known architecture."""
    square = (HIDDEN, HIDDEN)
    shapes: dict[str, tuple[int, ...]] = {"model.embed_tokens.weight": (2 * HIDDEN, HIDDEN)}
    shapes |= {"lm_head.weight": (2 * HIDDEN, HIDDEN), "model.norm.weight": (HIDDEN,)}
    for layer in range(layers):
        own = {f"self_attn.{one}_proj": square for one in "qkvo"}
        own |= {f"mlp.{one}_proj": square for one in ("gate", "up", "down")}
        own |= {"input_layernorm": (HIDDEN,), "post_attention_layernorm": (HIDDEN,)}
        shapes |= {f"model.layers.{layer}.{name}.weight": shape for name, shape in own.items()}
    return shapes


def write_model(folder: Path, seed: int, dtype: str, mib: int) -> int:
    """Write a model folder of about ``mib`` MiB, and return the size of its tensors."""
    torch_dtype, width = _DTYPES[dtype]
    layers = max(1, round(((mib << 20) / width / HIDDEN**2 - 4) / 7))
    values = np.random.default_rng(seed).standard_normal(2 * HIDDEN**2, np.float32)
    data = values if width == 4 else (values.view(np.uint32) >> 16).astype(np.uint16)
    header, size = {}, 0
    for name, shape in llama_shapes(layers).items():
        end = size + int(np.prod(shape)) * width
        header[name], size = {"dtype": dtype, "shape": shape, "data_offsets": [size, end]}, end
    text = json.dumps({"__metadata__": {"format": "pt"}, **header}).encode()
    text += b" " * (-len(text) % 8)
    folder.mkdir()
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for shape in llama_shapes(layers).values():
            file.write(data[: np.prod(shape)].data)
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": HIDDEN,
        "intermediate_size": HIDDEN,
        "num_attention_heads": 16,
        "num_hidden_layers": layers,
        "vocab_size": 2 * HIDDEN,
        "dtype": torch_dtype,
    }
    (folder / "config.json").write_text(json.dumps(config))
    return size


def systems(options: argparse.Namespace, inputs: list[str], output: Path) -> dict[str, list[str]]:
    """Return the command line of each system."""
    lines = {OURS: [sys.executable, "-m", "gradsharding", "average", *inputs, "-o", str(output)]}
    if options.torch:
        lines["safetensors and torch"] = [options.torch, "-c", TORCH_SCRIPT, *inputs, str(output)]
    if options.mergekit:
        recipe = output.with_name("linear.yaml")
        models = [{"model": one, "parameters": {"weight": 1.0}} for one in inputs]
        recipe.write_text(json.dumps({"merge_method": "linear", "models": models}))
        lines["mergekit linear"] = [
            *(options.mergekit, "-m", "mergekit.scripts.run_yaml", str(recipe), str(output)),
            *("--no-copy-tokenizer", "--no-write-model-card", "--quiet"),
        ]
    return lines


def measure(line: list[str], output: Path) -> Run:
    """Run a system once, into an empty output folder."""
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    os.sync()
    started = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-S", "-c", MEASURE, *line],
        capture_output=True,
        text=True,
        env=os.environ | {"HF_HUB_OFFLINE": "1"},
        check=False,
    )
    seconds = time.perf_counter() - started
    if done.returncode:
        sys.exit(f"{line[0]} failed:\n{done.stderr[-2000:]}")
    for path in output.glob("*.safetensors"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    cpu_seconds, peak_kib = map(float, done.stdout.split())
    return Run(seconds, cpu_seconds, time.perf_counter() - started - seconds, peak_kib / 1024)


def final_norm(folder: Path, dtype: str) -> np.ndarray:
    """Read one tensor of a model, to confirm that the systems compute the same mean."""
    for path in sorted(folder.glob("*.safetensors")):
        with path.open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
            if "model.norm.weight" in header:
                start, end = header["model.norm.weight"]["data_offsets"]
                file.seek(start, os.SEEK_CUR)
                data = file.read(end - start)
                if dtype == "F32":
                    return np.frombuffer(data, np.float32)
                return (np.frombuffer(data, np.uint16).astype(np.uint32) << 16).view(np.float32)
    sys.exit(f"{folder} contains no model")


def print_table(runs: dict[str, list[Run]]) -> None:
    """Print medians, the range of the relative times, and the highest peak."""
    print(
        "| System | Seconds | Relative time (range) | CPU seconds | Flush seconds | Peak memory |"
    )
    print("|---|---|---|---|---|---|")
    for name, own in runs.items():
        ratios = [one.seconds / ours.seconds for one, ours in zip(own, runs[OURS], strict=True)]
        median = Run(*map(statistics.median, zip(*own, strict=True)))
        print(
            f"| {name} | {median.seconds:.1f} "
            f"| {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| {median.cpu_seconds:.1f} | {median.flush:.1f} "
            f"| {max(one.peak_mib for one in own):,.0f} MiB |"
        )


def main() -> int:
    """Run the comparison and print it as a Markdown table."""
    parser = parser_for(__doc__)
    parser.add_argument("--torch", metavar="PYTHON", help="interpreter with torch and safetensors")
    parser.add_argument("--mergekit", metavar="PYTHON", help="interpreter with mergekit")
    parser.add_argument("--inputs", type=positive, default=4, help="number of models")
    parser.add_argument("--mib", type=positive, default=1024, help="size of each model")
    parser.add_argument("--dtype", choices=_DTYPES, default="F32", help="element type")
    parser.add_argument("--repetitions", type=positive, default=3, help="runs of each system")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        inputs = [str(Path(root, f"run-{i}")) for i in range(options.inputs)]
        sizes = [
            write_model(Path(one), i, options.dtype, options.mib) for i, one in enumerate(inputs)
        ]
        expected = np.mean([final_norm(Path(one), options.dtype) for one in inputs], axis=0)
        output = Path(root, "merged")
        lines = systems(options, inputs, output)
        runs: dict[str, list[Run]] = {name: [] for name in lines}
        for repetition in range(options.repetitions):
            first = repetition % len(lines)
            for name in [*lines][first:] + [*lines][:first]:
                runs[name].append(run := measure(lines[name], output))
                print(f"{name}: {run}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
                np.testing.assert_allclose(final_norm(output, options.dtype), expected, atol=0.03)
    print(
        f"{options.inputs} x {sizes[0] / 2**20:,.0f} MiB of {options.dtype}; {machine()}; {command()}\n"
    )
    print_table(runs)
    return 0
