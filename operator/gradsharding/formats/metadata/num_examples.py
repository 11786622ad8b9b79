"""Read and validate an update's number of examples, which is its weight.

The client library and the round's collector share these rules.
"""

import operator
import re
from collections.abc import Mapping
from typing import Any, SupportsFloat, SupportsIndex

from gradsharding.errors import UpdateError
from gradsharding.formats.header import quoted
from gradsharding_reducer.task import MAX_WEIGHT

NUM_EXAMPLES = "num_examples"
"""Metadata key of a client's weight. It does not apply to an aggregate, so outputs omit it."""

OUTPUT_NUM_EXAMPLES = "gradsharding.num_examples"
"""Metadata key of the participants' total weight in an output. It lets the output serve unchanged
as an update in hierarchical aggregation."""

PLAN_TAG = "gradsharding.plan"
"""Metadata key that identifies the plan that produced an output."""

NUM_EXAMPLES_OBJECT_METADATA = "num-examples"
"""S3 metadata key of the weight. Proxies drop HTTP headers with underscores, hence the hyphen."""


def written(num_examples: SupportsIndex | SupportsFloat) -> str:
    """Format a whole number of any numeric type as the weight in a header.

    Raises UpdateError if it is out of range or has a fraction.
    """
    try:
        count = operator.index(num_examples)  # type: ignore[arg-type]
    except TypeError:
        count = _whole(num_examples)
    if not 1 <= count <= MAX_WEIGHT:
        raise UpdateError(f"num_examples is {num_examples}; expected an integer from 1 to 2^53")
    return str(count)


def is_zero(num_examples: SupportsFloat | None) -> bool:
    """Check whether a count of any numeric type is 0, with which a site sits a round out."""
    try:
        return isinstance(num_examples, SupportsFloat) and float(num_examples) == 0
    except TypeError, ValueError, OverflowError, RuntimeError:  # such as a tensor of two values
        return False


def _whole(number: SupportsIndex | SupportsFloat) -> int:
    """Return a float's value if it is whole, otherwise 0."""
    try:
        value = float(number) if hasattr(number, "__float__") else 0.0
    except TypeError, ValueError, OverflowError, RuntimeError:  # such as a tensor of two values
        return 0
    return int(value) if value.is_integer() else 0


def same_weight(first: str, second: str) -> bool:
    """Check whether two texts specify the same weight, such as ``1200`` and ``1200.0``."""
    return (_parse_weight(first) or first) == (_parse_weight(second) or second)


def states_zero(in_file: Mapping[str, str], on_object: Mapping[str, str]) -> bool:
    """Check whether an update's own number is 0, wherever it states one."""
    texts = _own_texts(in_file, on_object)
    return bool(texts) and all(re.fullmatch(r"0+(\.0+)?", text) for text in texts)


def _own_texts(in_file: Mapping[str, str], on_object: Mapping[str, str]) -> list[str]:
    own = in_file.get(NUM_EXAMPLES), on_object.get(NUM_EXAMPLES_OBJECT_METADATA)
    return [text for text in own if text is not None]


def read_num_examples(
    in_file: Mapping[str, str],
    on_object: Mapping[str, str],
    *,
    required: bool = True,
    max_count: int = MAX_WEIGHT,
    model_plan: str | None = None,
) -> int | None:
    """Read the weight from the file's metadata and the S3 object's metadata.

    An output's total counts as its weight, unless its plan is ``model_plan``, that of the round's
    model. Such a file is the site's download, perhaps with other values.

    Raises UpdateError if the two conflict or, when ``required``, if the weight is missing, invalid
    or above ``max_count``.
    """
    texts = _own_texts(in_file, on_object)
    is_download = model_plan is not None and in_file.get(PLAN_TAG) == model_plan
    # A client may have kept the base model's total weight, so its own value takes precedence.
    if not texts and OUTPUT_NUM_EXAMPLES in in_file:
        total = in_file[OUTPUT_NUM_EXAMPLES]
        if is_download and required:
            raise UpdateError(
                f"num_examples is missing: the file's {quoted(total)} is the total of all sites, "
                "from the header of the model that it was made from. Send the trained weights "
                "with this site's own num_examples in the safetensors __metadata__"
            )
        texts = [] if is_download else [total]
    if texts and not same_weight(texts[0], texts[-1]):
        raise UpdateError(
            f"conflicting num_examples: {quoted(texts[0])} in __metadata__ but {quoted(texts[1])} "
            "in the S3 object metadata: omit --num-examples for a file that states the number"
        )
    count = _parse_weight(texts[0]) if texts else None
    if required:
        if not texts:
            raise _missing_weight(in_file, on_object)
        if count is None:
            raise UpdateError(
                f"num_examples is {quoted(texts[0])}; expected a decimal integer from 1 to 2^53"
            )
        if count > max_count:
            raise UpdateError(
                f"num_examples is {count}, which exceeds maxNumExamples ({max_count})"
            )
    return count


def _missing_weight(in_file: Mapping[str, str], on_object: Mapping[str, str]) -> UpdateError:
    """Create the error for a missing weight, pointing out a misspelled key if there is one."""
    if written := next(filter(is_like_num_examples, in_file), None):
        return UpdateError(
            f"misspelled key {quoted(written)} in __metadata__: rename it to num_examples"
        )
    if written := next(filter(is_like_num_examples, on_object), None):
        return UpdateError(
            f"misspelled key {quoted(written)} in the S3 object metadata: "
            "rename it to num-examples, with a hyphen"
        )
    return UpdateError(
        "num_examples is missing: set it in the safetensors __metadata__, "
        "or as num-examples in the S3 object metadata"
    )


def split_num_examples(scores: Mapping[str, Any]) -> tuple[dict[str, Any], Any]:
    """Separate an evaluation's metrics from its unchecked number of examples, or None.

    Other spellings count too, such as Flower's ``num-examples``, but the exact one comes first.
    """
    counts = [value for name, value in scores.items() if is_like_num_examples(str(name))]
    metrics = {name: value for name, value in scores.items() if not is_like_num_examples(str(name))}
    return metrics, scores.get(NUM_EXAMPLES, next(iter(counts), None))


def is_like_num_examples(name: str) -> bool:
    """Check whether a name is ``num_examples``, in any case and with any separator."""
    return re.sub("[-_. ]", "", name.lower()) in ("numexamples", "numexample")


def _parse_weight(text: str) -> int | None:
    whole = re.fullmatch(r"([0-9]{1,16})(?:\.0{1,20})?", text)
    count = int(whole[1]) if whole else 0
    return count if 1 <= count <= MAX_WEIGHT else None
