"""Decide whether a round's integer labels and indices must be equal, by the model it starts from."""

from collections.abc import Mapping

from gradsharding.formats.metadata.num_examples import PLAN_TAG

IDENTIFIERS = "gradsharding.identifiers"
"""Metadata key of an output that has identifiers, which its round did not average."""


def needs_equal_identifiers(model_metadata: Mapping[str, str]) -> bool:
    """Check that the model does not come from a round that averaged its identifiers.

    A series that began so must go on, because it cannot change its selection of tensors.
    """
    return PLAN_TAG not in model_metadata or IDENTIFIERS in model_metadata
