"""The only access of the compatibility tests to names that are not public.

Update this module when an internal name moves. The other files must not need to change.
"""

import importlib
import json
import typing
from pathlib import Path
from types import SimpleNamespace


def command_tree():
    """Return the root command of the command line, as Typer builds it."""
    import typer.main

    return typer.main.get_command(importlib.import_module("gradsharding.cli.app").app)


def choices(option):
    """Return the values that an option is limited to, or an empty list."""
    annotation = option.type_descriptor.annotation
    is_literal = typing.get_origin(annotation) is typing.Literal
    return list(typing.get_args(annotation)) if is_literal else []


def reserialized(kind, body):
    """Read a stored plan or outcome and write it again."""
    if kind == "plan":
        from gradsharding._coordinator.planning.plan import Plan

        return Plan.from_json(body).to_json()
    from gradsharding._coordinator.rounds.state.outcome import Decision

    # The lists of participants are written from the plan and never read back by this class.
    names = ("version", "outcome", "revision", "drop", "reason", "message", "attempts", "decided")
    others = {k: v for k, v in json.loads(body).items() if k not in (*names, "measured")}
    return Decision.from_json(body).to_json(others)


def unusable_updates(spec, endpoint):
    """Return the ETags that a series would ask clients to replace after a failed round."""
    from gradsharding._coordinator.rounds.results import unusable_updates
    from gradsharding._tools.session.connections import open_buckets

    return unusable_updates(open_buckets(spec, None, endpoint)[1], spec)


def reserialized_access(body):
    """Read an access document, or the notice that replaced it, and write it again."""
    from gradsharding._shared.documents.invitation import parse_access

    return parse_access(body, "the access document").to_json()


def reserialized_evaluation(body):
    """Read a site's evaluation, or the record of a model, and write it again."""
    from gradsharding._shared.documents.evaluation import Evaluation, ModelEvaluations

    kind = ModelEvaluations if "sites" in json.loads(body) else Evaluation
    return kind.from_json(body).to_json()


def public_key_in(key_file):
    from gradsharding._site.federation.secure.identity_file import read_identity

    return read_identity(key_file).public_key


def may_enter(key_file, roster, number):
    """Return whether a site's round record lets it enter a round, and record it if so."""
    from gradsharding._site.federation.secure.ledger import Ledger

    return Ledger(key_file).enter(roster, number) is None


def recorded_roster(key_file, roster):
    """Return the roster in a site's round record of this series."""
    from gradsharding._site.federation.secure.ledger import Ledger

    return Ledger(key_file).accepted(roster, roster.fingerprint)


def collection_time(store, key):
    """Return the start and the extension in a round's stored deadline."""
    from gradsharding._coordinator.rounds.state.deadline import read_collection_time

    found = read_collection_time(store, SimpleNamespace(deadline=key))
    return found.started, found.outage_seconds


def expiry_marks(store, pointer_key):
    """Return when each expired member was invited, and when its lapse was noticed."""
    from gradsharding._coordinator.members.expiry import read_marks

    marks = read_marks(store, pointer_key)
    return {name: (mark.invited, mark.since) for name, mark in marks.items()}


def notice_key(prefix, member):
    from gradsharding._shared.secure.phases import notice_key

    return notice_key(prefix, member)


def accepts_notice(roster, number, member, body):
    from gradsharding._shared.secure.phases import ProtocolError
    from gradsharding._shared.secure.transcript import Transcript

    try:
        Transcript(roster, number).check_notice(member, body)
    except ProtocolError:
        return False
    return True


def is_pinned(invitation_file):
    """Return whether a site's records forbid plain updates with this invitation."""
    from gradsharding._site.federation.access.pin_record import PinRecord
    from gradsharding.client import Invitation

    invitation = Invitation.from_json(invitation_file.read_bytes(), invitation_file.name)
    return PinRecord(invitation_file, invitation, None).is_pinned()


def free_port():
    from support.ports import reserve_ports

    return reserve_ports(1)[0]


def series_gauges():
    """Return the labels of each gauge that the operator exports for a series."""
    from prometheus_client import CollectorRegistry

    from gradsharding.kube.series.gauges import SeriesGauges

    time = "2026-01-01T00:00:00Z"
    metadata = {"namespace": "frozen", "name": "frozen", "uid": "1", "creationTimestamp": time}
    status = {"round": 1, "lastModelTime": time}
    gauges = SeriesGauges(CollectorRegistry())
    spec = {"members": [], "onSilentMembers": "Wait"}
    gauges.note({"metadata": metadata, "spec": spec, "status": status})
    return {gauge.name: list(gauge.samples[0].labels) for gauge in gauges.collect()}


def signal_key(pointer_key):
    """Return the key that ``invite`` changes and a runner watches."""
    from gradsharding._coordinator.members.documents import Documents

    return Documents(None, pointer_key).signal_key


def filled_secret(series_file, pointer_key, member):
    """Return an invited member's Secret as the operator fills it."""
    from gradsharding._coordinator.members.delivery import sign_delivery
    from gradsharding._coordinator.members.documents import Documents
    from gradsharding._tools.session.connections import open_buckets
    from gradsharding.api.series import load_series
    from gradsharding.kube.invitations.secret import TYPE, patch_for

    series = load_series(Path(series_file).read_text(), series_file)
    bucket, _ = open_buckets(series.round(1, None), None, None)
    (entry,) = Documents(bucket, pointer_key).invitations()[member]
    empty = {"type": TYPE, "metadata": {"resourceVersion": "1"}}
    return empty | patch_for(empty, sign_delivery(series, bucket, entry, entry.record.invited))


def rewritten_secret(secret):
    """Read a member's Secret, check that the operator may write it, and fill it again."""
    from gradsharding._coordinator.members.delivery import Delivery
    from gradsharding.kube.invitations.secret import check_writable, copy_in, patch_for

    held = copy_in(secret)
    check_writable(secret, held.invitation)
    return secret | patch_for(secret, Delivery(held.invitation, held.listed, held.version, 0))


def weight_sketches():
    """Sketch fixed weights with PyTorch, and return the metadata and the values in it."""
    import torch

    from gradsharding._site.pytorch.sketches import sketch_of
    from gradsharding.formats.metadata.frozen import frozen_mark

    sketches = {}
    # The first does not divide into the sketch, and only a part of the second is read.
    for name, width in {"small.weight": 13, "large.weight": 300}.items():
        weight = (torch.arange(width * width) % 17 / 16).view(width, width)
        sketches[name] = sketch_of(torch.nn.Identity(), weight)
    values = {name: list(sketch.values) for name, sketch in sketches.items()}
    return {"metadata": frozen_mark(sketches), "values": values}


def sketched_values(metadata):
    from gradsharding.formats.metadata.frozen import marked_frozen, sketches_in

    sketches = sketches_in(marked_frozen(metadata))
    return {name: list(sketch.values) for name, sketch in sketches.items()}


def marked_module():
    """Save a module with PyTorch, and return the file's metadata, tensors and buffers."""
    import tempfile

    import torch
    from safetensors import safe_open

    from gradsharding.torch import save_update

    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    for layer in model:
        layer.register_buffer("spread", torch.ones(2))
    with tempfile.TemporaryDirectory() as folder:
        path = save_update(model, Path(folder) / "update.safetensors", num_examples=1)
        with safe_open(path, "numpy") as file:
            return {
                "metadata": file.metadata(),
                "tensors": sorted(file.keys()),
                "buffers": sorted(dict(model.named_buffers())),
            }


def marked_buffers(metadata, tensors):
    from gradsharding.formats.metadata.buffers import mark_in, marked_buffers

    return sorted(marked_buffers(mark_in(metadata), tensors))


def claim(series_file, namespace, uid):
    """Claim a series as the operator of a namespace does. Return the namespace that prevents it."""
    import asyncio

    import yaml

    from gradsharding._tools.session.connections import open_buckets
    from gradsharding.api.series import load_series
    from gradsharding.kube.series.claims import ClaimedByAnother, Claims

    text = Path(series_file).read_text()
    body = yaml.safe_load(text)
    body["metadata"] |= {"namespace": namespace, "uid": uid}
    bucket, _ = open_buckets(load_series(text, series_file).round(1, None), None, None)
    holders = []

    async def namesakes(name):
        return []

    async def series(holder, name):
        holders.append(holder)
        return body

    api = SimpleNamespace(namesakes=namesakes, series=series)
    buckets = {body["spec"]["pointer"]["bucket"]: bucket}
    claims = Claims(body, buckets, api, SimpleNamespace(run=asyncio.to_thread))
    try:
        asyncio.run(claims.acquire(body))
    except ClaimedByAnother:
        return holders[-1]
    return None


def is_sit_out_notice(body):
    from gradsharding._shared.documents.sit_out import is_notice

    return is_notice(body)


def status_notices():
    """Return the content of the notice for each state."""
    from gradsharding._shared.documents.status_notice import SiteState

    return {state.value: state.body.decode() for state in SiteState}


def state_in_notice(body):
    from gradsharding._shared.documents.status_notice import STATE_OF_SIZE

    return STATE_OF_SIZE[len(body)]


def read_view(body):
    """Return the ETags that a site finds in its view of a manifest, and the number of updates."""
    from gradsharding._shared.documents.manifest import Manifest

    view = Manifest.from_json(body)
    objects = [view.output, *view.participants]
    return {found.key: found.etag for found in objects if found.etag}, view.update_count


def model_digest(tensors):
    """Return the digest of a model with these names, dtypes and shapes, and no config files."""
    from gradsharding._shared.secure import model_digest as digests

    return digests.model_digest({}, tensors)
