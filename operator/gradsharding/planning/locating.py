"""Locate a layout's tensors in an update that may store them in other dtypes or encodings."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from gradsharding.errors import UpdateError
from gradsharding.formats import shown, tensor_roles
from gradsharding.formats.differences import difference
from gradsharding.planning.layout import pieces
from gradsharding_reducer.task import Extent, Span, spans_of

if TYPE_CHECKING:
    from gradsharding.formats import UpdateHeader
    from gradsharding.planning.layout import TensorLayout


class Located(NamedTuple):
    """An update's extents, relative to the start of its data, and its spans.

    An update that is stored in the layout's dtypes has no spans, and extents in canonical offsets.
    Otherwise the extents are in the stored offsets of the spans.
    """

    extents: tuple[Extent, ...]
    spans: tuple[Span, ...] = ()


def locate(layout: TensorLayout, header: UpdateHeader) -> Located:
    """Match a logical header against a layout. ``placed`` turns the extents into file offsets.

    Raises UpdateError, describing the difference, if the tensors do not fit.
    """
    found = {tensor.name: tensor for tensor in header.tensors}
    encodings = header.encodings
    if (
        not encodings
        and len(found) == len(layout.combined)
        and all(
            (own := found.get(tensor.name)) is not None and own[:3] == tensor[:3]
            for tensor in layout.combined
        )
    ):
        return Located(pieces(layout, header.tensors))
    # The tensors of a quantized model are compared byte for byte.
    exact = tensor_roles.quantized(tensor[:3] for tensor in layout.tensors)
    expected = (tensor[:3] for tensor in layout.combined)
    if reason := difference((tensor[:3] for tensor in header.tensors), expected, exact):
        raise UpdateError(reason)
    if names := exact & encodings.keys():
        raise UpdateError(
            f"tensor {shown(min(names))} belongs to a quantized layer and cannot be encoded: "
            "save it as it is"
        )
    spans = spans_of(
        (dtype, start, end, encodings.get(name, found[name].dtype))
        for name, dtype, _, start, end in layout.combined
    )
    is_encoded = any(span.encoding != span.dtype for span in spans)
    extents: list[Extent] = []
    stored = 0
    for tensor in layout.combined:
        own = found[tensor.name]
        start, length = stored if is_encoded else tensor.start, own.end - own.start
        stored += length
        last = extents[-1] if extents else None
        if last and (last.start + last.length, last.offset + last.length) == (start, own.start):
            extents[-1] = last._replace(length=last.length + length)
        elif length:
            extents.append(Extent(start, length, 0, own.start))
    return Located(tuple(extents), spans if is_encoded else ())
