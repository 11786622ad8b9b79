"""The codes of rejections whose texts releases have stored."""

import pytest

from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code

STORED = {
    "'west' is not in spec.members": RejectionCode.NOT_A_MEMBER,
    "'r/west.npy': 'west' is not in spec.members": RejectionCode.NOT_A_MEMBER,
    "the round's updates have too many tensors in distinct layouts to accept another layout": (
        RejectionCode.NO_ROOM
    ),
    "was overwritten during the round": RejectionCode.OVERWRITTEN,
    "it changed or was deleted while it was being read": RejectionCode.CHANGED_WHILE_READ,
    "it describes another model": RejectionCode.OTHER_MODEL,
    "'r/a.npy': it is empty. A corrected update under the same key counts until the deadline "
    "(upload --replace)": RejectionCode.REPLACEABLE,
    "unsupported dtype X in tensor 'is not in spec.members'": RejectionCode.OTHER,
    "was removed during the round": RejectionCode.OTHER,
    "": RejectionCode.OTHER,
}


@pytest.mark.parametrize(("text", "code"), STORED.items())
def test_stored_text_keeps_its_code(text, code):
    assert rejection_code(text) is code
