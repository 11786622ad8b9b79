"""Build the safetensors header of an output."""

from collections.abc import Mapping

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding.formats import safetensors
from gradsharding.formats.metadata.num_examples import OUTPUT_NUM_EXAMPLES, PLAN_TAG


def output_metadata(tag: str, num_examples: int) -> dict[str, str]:
    """Return the metadata of every output: its plan and its total weight."""
    return {PLAN_TAG: tag, OUTPUT_NUM_EXAMPLES: str(num_examples)}


def output_header(
    layout: TensorLayout, metadata: Mapping[str, str], tag: str, num_examples: int
) -> bytes:
    """Serialize the header of an output with this layout. The plan may give the weight a prefix."""
    own = output_metadata(tag, num_examples)
    own[OUTPUT_NUM_EXAMPLES] = metadata.get(OUTPUT_NUM_EXAMPLES, "") + own[OUTPUT_NUM_EXAMPLES]
    return safetensors.write(layout.tensors, {**metadata, **own})


def padded(header: bytes, length: int) -> bytes:
    """Extend a header to ``length`` bytes with trailing spaces, which safetensors allows."""
    text = header[8:].ljust(length - 8)
    return len(text).to_bytes(8, "little") + text
