"""Test reason codes and reading stored ones. tests/docs checks their reference pages."""

import json

from gradsharding.errors.reason import NO_REASON, Group, Reason, read_reason


def test_code_is_member_name_in_camel_case():
    for name, reason in Reason.__members__.items():
        assert reason == name.title().replace("_", "")


def test_reason_serializes_as_its_code():
    reason = Reason.OUT_OF_MEMORY
    assert (str(reason), f"{reason}", json.dumps(reason)) == (
        "OutOfMemory",
        "OutOfMemory",
        '"OutOfMemory"',
    )


def test_properties_come_from_first_group():
    reason = Reason.STORE_DENIED
    assert [row.group for row in reason.rows] == [Group.TROUBLE, Group.FAILURE]
    first, second = reason.rows
    assert (first.meaning, first.remedy) != (second.meaning, second.remedy)
    assert (reason.group, reason.meaning, reason.remedy) == (
        Group.TROUBLE,
        first.meaning,
        first.remedy,
    )


def test_every_reason_has_one_meaning_per_group():
    for reason in Reason:
        assert reason.rows
        assert all(row.meaning for row in reason.rows)
        assert len({row.group for row in reason.rows}) == len(reason.rows)


def test_unknown_stored_reason_is_preserved():
    assert read_reason("QuorumNotMet") is Reason.QUORUM_NOT_MET
    unknown = read_reason("MoonTooFull")
    assert unknown == "MoonTooFull"
    assert not isinstance(unknown, Reason)
    assert read_reason("") == NO_REASON
