"""A coordinator that publishes whatever it likes to real sites, and may control members."""

import base64
import itertools
import json
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support.secure_kit import CONTEXT, MemoryRound, body_of, make_roster, masked, signed

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.context import context_digest
from gradsharding._shared.secure.phases import LeftOut, Phase, ProtocolError
from gradsharding._shared.secure.transcript import Transcript

ROSTER = make_roster(["a", "b", "c", "d", "e"], threshold=3)
NEXT = dict(itertools.pairwise(Phase))
each_phase = pytest.mark.parametrize("phase", NEXT)


def forge(phase, messages, etag="etag", **fields):
    """Return a published object without validating it."""
    texts = {name: json.loads(message)["signed"] for name, message in messages.items()}
    etags = dict.fromkeys(texts, etag) if phase is Phase.UPDATE else {}
    return json.dumps({"messages": texts, "etags": etags} | fields).encode()


def only(messages, names):
    return {name: messages[name] for name in names}


def assert_stops(run, phase, published, reason, name="a"):
    """The site rejects the object, and then also the honest one: a cheat gets no second try."""
    with pytest.raises(ProtocolError, match=reason):
        run.step(name, NEXT[phase], published)
    with pytest.raises(ProtocolError, match="out of order"):
        run.step(name, NEXT[phase], forge(phase, run.messages[phase]))


def opened(phase, roster=ROSTER, **options):
    run = MemoryRound(roster, **options).run(phase)
    return run, run.write()


def recovered(run, reveals, owner):
    """Interpolate all that was revealed about one member."""
    start = run.transcript.took_part(Phase.SHARES).index(owner) * shamir.SHARE_BYTES
    shares = [body_of(message)[start : start + shamir.SHARE_BYTES] for message in reveals.values()]
    return shamir.combine(shares, shamir.lagrange_weights([*map(run.transcript.position, reveals)]))


@each_phase
def test_forged_object_with_honest_content_is_accepted(phase):
    run, messages = opened(phase)
    assert run.step("a", NEXT[phase], forge(phase, messages))


@pytest.mark.parametrize("start", [0, 32, 64], ids=["channel key", "mask key", "seed hash"])
def test_substituted_key_is_rejected(start):
    run, messages = opened(Phase.KEYS)
    raw = bytearray(base64.b64decode(json.loads(messages["b"])["signed"]))
    raw[64 + start : 96 + start] = X25519PrivateKey.generate().public_key().public_bytes_raw()
    forged = json.dumps({"signed": base64.b64encode(raw).decode()})
    assert_stops(
        run, Phase.KEYS, forge(Phase.KEYS, messages | {"b": forged}), "b has an invalid sig"
    )


@each_phase
@pytest.mark.parametrize("signer", ["coordinator", "c"])
def test_message_signed_by_somebody_else_is_rejected(phase, signer):
    run, messages = opened(phase)
    forged = signed(run.transcript, "b", body_of(messages["b"]), signer)
    assert_stops(run, phase, forge(phase, messages | {"b": forged}), "b has an invalid signature")


@each_phase
def test_invented_member_is_rejected(phase):
    run, messages = opened(phase)
    forged = signed(run.transcript, "sybil", body_of(messages["b"]))
    assert_stops(run, phase, forge(phase, messages | {"sybil": forged}), "'sybil' is not expected")


@pytest.mark.parametrize("phase", [Phase.SHARES, Phase.UPDATE, Phase.CONFIRM])
def test_dropout_cannot_return(phase):
    before = next(earlier for earlier in NEXT if NEXT[earlier] is phase)
    run, messages = opened(phase, dropouts={"e": before})
    forged = signed(run.transcript, "e", body_of(messages["b"]))
    assert_stops(run, phase, forge(phase, messages | {"e": forged}), "'e' is not expected")


@each_phase
@pytest.mark.parametrize(
    "source",
    [
        {"number": 2},
        {"roster": replace(ROSTER, id="another-series")},
        {"roster": replace(ROSTER, threshold=4)},
    ],
    ids=["round", "series", "roster"],
)
def test_replayed_message_is_rejected(phase, source):
    (run, messages), (_, old) = opened(phase), opened(phase, **source)
    assert_stops(run, phase, forge(phase, messages | {"b": old["b"]}), "b has an invalid signature")


@each_phase
def test_replay_of_a_whole_run_of_the_same_round_is_rejected(phase):
    (run, _), (_, old) = opened(phase), opened(phase)
    reason = "not the one that this process sent" if phase is Phase.KEYS else "invalid signature"
    assert_stops(run, phase, forge(phase, old), reason)


@pytest.mark.parametrize("phase", [Phase.SHARES, Phase.UPDATE, Phase.CONFIRM])
def test_object_of_another_phase_is_rejected(phase):
    run, _ = opened(phase)
    assert_stops(run, phase, list(run.published.values())[-1], "bytes instead of")


@each_phase
def test_set_below_the_threshold_is_rejected(phase):
    run, messages = opened(phase)
    assert_stops(run, phase, forge(phase, only(messages, "ab")), "2 members, below the threshold")


@each_phase
def test_repeated_name_counts_once(phase):
    run, messages = opened(phase)
    entry = f'"b": {json.dumps(json.loads(messages["b"])["signed"])}'.encode()
    published = forge(phase, only(messages, "ab")).replace(entry, entry + b", " + entry)
    assert published.count(entry) == 2
    assert_stops(run, phase, published, "2 members, below the threshold")


@pytest.mark.parametrize("phase", [Phase.KEYS, Phase.SHARES, Phase.UPDATE])
@pytest.mark.parametrize("views", [("abc", "bcd"), ("abcde", "bcde")])
def test_sites_that_saw_different_sets_do_not_continue_together(phase, views):
    run, messages = opened(phase)
    told = {"a": views[0], "b": views[1], "c": views[1]}
    answers = {n: run.step(n, NEXT[phase], forge(phase, only(messages, told[n]))) for n in told}
    reason = "invalid signature|bytes instead of|is not expected"
    for name in told:
        assert_stops(run, NEXT[phase], forge(NEXT[phase], answers), reason, name)


def test_sites_that_saw_different_etags_do_not_reveal():
    run, messages = opened(Phase.UPDATE)
    answers = {n: run.step(n, Phase.CONFIRM, forge(Phase.UPDATE, messages, n)) for n in "abc"}
    assert_stops(run, Phase.CONFIRM, forge(Phase.CONFIRM, answers), "b has an invalid signature")


@pytest.mark.parametrize(
    "told",
    [
        {"model_sha256": "crafted"},
        {"config": {"adapter_config.json": "crafted"}},
        {"content": "Weights"},
        {"tensors": [("trained", "Delta", (4,), 4)]},
    ],
    ids=lambda told: next(iter(told)),
)
def test_site_with_another_model_or_selection_is_never_summed(told):
    usual = {
        "model_sha256": "m",
        "config": {},
        "content": "Deltas",
        "tensors": [("frozen", "Delta", (4,), 4)],
    }
    contexts = dict.fromkeys("bcde", context_digest(**usual)) | {
        "a": context_digest(**usual | told)
    }
    run, messages = opened(Phase.UPDATE, context=contexts)
    others = {stream.key for name in "bcde" for stream in run.streams[name]}
    assert not others & {stream.key for stream in run.streams["a"]}
    for name in ROSTER.names:
        assert_stops(run, Phase.UPDATE, forge(Phase.UPDATE, messages), "different models", name)


def test_request_for_both_shares_is_rejected():
    run, messages = opened(Phase.CONFIRM)
    assert_stops(
        run, Phase.CONFIRM, forge(Phase.CONFIRM, messages, dropouts=["b"]), "only messages"
    )


def test_survivor_missing_from_confirm_does_not_lose_its_mask_key():
    run, messages = opened(Phase.CONFIRM)
    views = {"a": "abcde", "b": "bcd", "c": "abc", "d": "cde", "e": "bcde"}
    reveals = {
        n: run.step(n, Phase.REVEAL, forge(Phase.CONFIRM, only(messages, views[n]))) for n in views
    }
    for holders in itertools.combinations(views, 3):
        secret = recovered(run, only(reveals, holders), "a")
        assert run.transcript.seed_hash(secret, "a") == run.transcript.keys["a"].seed_hash


def test_update_declared_late_stays_hidden_by_its_self_mask():
    run, messages = opened(Phase.UPDATE)
    run.publish(only(messages, "bcde"))
    with pytest.raises(LeftOut):
        run.step("a", Phase.CONFIRM)
    transcript = run.run().transcript
    key = X25519PrivateKey.from_private_bytes(recovered(run, run.messages[Phase.REVEAL], "a"))
    pairs = [transcript.pair_mask(key, "a", other, CONTEXT) for other in "bcde"]
    [self_mask] = set(run.streams["a"]) - set(pairs)
    assert self_mask.key not in {stream.key for stream in transcript.streams()}
    zeros = np.zeros(64, np.uint32)
    assert (masked(zeros, run.streams["a"]) != masked(zeros, pairs)).sum() > 60


@pytest.mark.parametrize("holders", ["ab", "abc"])
def test_both_kinds_of_secret_need_the_full_threshold(holders):
    run = MemoryRound(ROSTER, dropouts={"e": Phase.UPDATE}).run()
    reveals, keys = only(run.messages[Phase.REVEAL], holders), run.transcript.keys
    seed_hash = run.transcript.seed_hash(recovered(run, reveals, "d"), "d")
    mask_key = X25519PrivateKey.from_private_bytes(recovered(run, reveals, "e")).public_key()
    is_enough = len(holders) >= ROSTER.threshold
    assert (seed_hash == keys["d"].seed_hash) is is_enough
    assert (mask_key.public_bytes_raw() == keys["e"].mask) is is_enough


def views_that_reveal(roster, corrupt, with_victim):
    """Tell ``with_victim`` that a survived and the others that it did not. Corrupt members sign both."""
    run, statements = opened(Phase.UPDATE, roster)
    honest, revealing = set(roster.names) - set(corrupt), 0
    for group, survivors in (
        (set(with_victim), roster.names),
        (honest - set(with_victim), roster.names[1:]),
    ):
        update, view = forge(Phase.UPDATE, only(statements, survivors)), Transcript(roster, 1)
        for published in *run.published.values(), update:
            view.add(published)
        confirms = {name: run.step(name, Phase.CONFIRM, update) for name in group}
        confirms |= {name: signed(view, name, b"") for name in corrupt}
        reveals = []
        for name in group:
            with suppress(ProtocolError):
                reveals.append(run.step(name, Phase.REVEAL, forge(Phase.CONFIRM, confirms)))
        revealing += bool(reveals)
    return revealing


@pytest.mark.parametrize(("threshold", "corrupt"), [(4, ""), (5, "fg"), (6, "defg")])
def test_no_split_yields_both_secrets_within_the_threat_model(threshold, corrupt):
    roster = make_roster(list("abcdefg"), threshold)
    honest = roster.names[: 7 - len(corrupt)]
    assert 2 * threshold > 7 + len(corrupt)
    splits = [honest[:size] for size in range(1, len(honest))]
    assert {views_that_reveal(roster, corrupt, split) for split in splits} == {1}


def test_one_more_corrupt_member_breaks_the_bound():
    assert views_that_reveal(make_roster(list("abcdefg"), 5), "efg", "ab") == 2
