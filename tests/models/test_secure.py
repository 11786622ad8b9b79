"""Fine-tune a ResNet with pretrained stages in two series that differ only in secure aggregation."""

import copy
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import safetensors.torch
import timm
import torch
from models import resnet
from models.training import digits, trained
from support.cli_runner import CliRunner
from support.command_runs import Desk
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, PATIENCE, POINTER
from support.secure_kit import SERIES_ID, identity_of, make_roster
from support.unpinned_series import begin_unpinned

from gradsharding.client import Federation
from gradsharding.torch import load_aggregate, save_update

EXAMPLES = {"east": 64, "north": 96, "south": 128}
HELD_OUT = slice(384, None)
ROUNDS, STEPS = 3, 8
FROZEN = ["conv1.weight", "bn1.weight", "bn1.bias", "layer1.*.weight", "layer1.*.bias"]
RATE = 0.01
"""Training must be stable. With 0.05 and a trainable stem, a change in the last bit of the weights
moves the final loss by 1% even without masking."""
OPTIMIZER = {"method": "FedAvgM", "serverLearningRate": 1.0, "serverMomentum": 0.5}


def loss(model, batch):
    images, labels = digits(32)
    return torch.nn.functional.cross_entropy(model(images[batch]), labels[batch])


def train(model, index, number):
    """Train on one site's own images."""
    examples = list(EXAMPLES.values())[index]
    at = 128 * index + (torch.arange(STEPS * 16).view(STEPS, 16) + number * STEPS * 16) % examples
    return trained(model, lambda one, step: loss(one, at[step]), STEPS, torch.optim.SGD, lr=RATE)


def federate(desk, model, is_secure):
    """Run a series whose sites have only invitations. Return the final model as timm loads it."""
    members, changes = [{"name": name} for name in EXAMPLES], {"optimizer": OPTIMIZER}
    if is_secure:
        changes["secureAggregation"] = {"id": SERIES_ID}
        for one in members:
            name = one["name"]
            one |= {"publicKey": identity_of(name).public_key, "weight": EXAMPLES[name]}
    runner = CliRunner(desk, changes)
    runner.apply(members, ROUNDS, tensors={"exclude": FROZEN})
    begin_unpinned(desk.bucket, runner.file)
    file = desk.folder / "model.safetensors"
    with ThreadPoolExecutor(len(EXAMPLES)) as pool, ExitStack() as stack:
        stack.callback(lambda: print(runner.output()))
        stack.callback(runner.kill)
        runner.start()
        wait_for("the pointer", lambda: desk.bucket.stat(POINTER), PATIENCE)
        sites = [connect(runner, desk.folder, name, is_secure) for name in EXAMPLES]
        for site in sites:
            stack.enter_context(site)
        for number in range(1, ROUNDS + 1):
            updates = []
            for index, (site, (name, examples)) in enumerate(
                zip(sites, EXAMPLES.items(), strict=True)
            ):
                assert site.wait(timeout_seconds=PATIENCE, poll_seconds=0.1).round == number
                site.download(file)
                load_aggregate(model, file)
                path, local = desk.folder / f"{name}.safetensors", train(model, index, number)
                updates.append(save_update(local, path, num_examples=examples, exclude=FROZEN))
            # A masked upload returns only after the others have arrived.
            list(pool.map(Federation.upload, sites, updates))
        runner.wait_until_finished()
        assert sites[0].wait(timeout_seconds=PATIENCE).has_ended
        sites[0].download(file)
    return timm.create_model("resnet18", checkpoint_path=file, **resnet.REDUCED).eval()


def connect(runner, folder, name, is_secure):
    invitation, key = folder / f"{name}.json", folder / f"{name}.key"
    runner.invite(name, invitation, 900)
    key.write_bytes(identity_of(name).to_pem())
    roster = make_roster(EXAMPLES, weights=EXAMPLES).fingerprint
    pinned = {"identity": key, "roster": roster} if is_secure else {}
    return Federation(urls=invitation, state_dir=folder / "state", **pinned)


@pytest.fixture
def final_model(seaweedfs, tmp_path_factory):
    def run(initial, is_secure):
        desk = Desk(seaweedfs, tmp_path_factory.mktemp("series"))
        desk.bucket.put(MODEL.format(round=0), safetensors.torch.save(initial.state_dict()))
        model = federate(desk, copy.deepcopy(initial), is_secure)
        assert bool(list(desk.bucket.list("sites/1/updates/.secure/"))) == is_secure
        seaweedfs.remove_bucket(desk.name)
        return model

    return run


def test_masking_does_not_change_the_loss(final_model):
    initial = resnet.reduced(resnet.full()).eval()
    for part in (initial.conv1, initial.bn1, initial.layer1):
        part.requires_grad_(False)
    plain, secure = final_model(initial, False), final_model(initial, True)
    with torch.no_grad():
        before, expected, found = (loss(one, HELD_OUT).item() for one in (initial, plain, secure))
    print(f"held-out loss {before:.6f} -> {expected:.6f} plain, {found:.6f} masked")
    assert expected < 0.9 * before
    assert found == pytest.approx(expected, rel=0.005)
    assert secure.bn1.num_batches_tracked == initial.bn1.num_batches_tracked + ROUNDS * STEPS
    assert not torch.equal(secure.bn1.running_var, initial.bn1.running_var)
    torch.testing.assert_close(secure.state_dict(), plain.state_dict(), rtol=5e-3, atol=1e-3)
    frozen = list(secure.layer1.parameters()), list(initial.layer1.parameters())
    torch.testing.assert_close(*frozen, rtol=0, atol=0)
