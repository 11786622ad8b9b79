"""Tell from a folder's config files how its library expects the weights to be named."""

from pathlib import Path

SHARDED_STEMS = ("model", "diffusion_pytorch_model")
"""Those of transformers and diffusers, which read an index. PEFT and OpenCLIP load one file."""


def library_stem(folder: Path) -> str:
    """Return the name under which the library that wrote a folder's config looks for weights."""
    config = folder / "config.json"
    if (folder / "adapter_config.json").is_file():
        return "adapter_model"
    if config.is_file():
        is_diffusers = b'"_diffusers_version"' in config.read_bytes()
        return "diffusion_pytorch_model" if is_diffusers else "model"
    return "open_clip_model" if (folder / "open_clip_config.json").is_file() else "model"
