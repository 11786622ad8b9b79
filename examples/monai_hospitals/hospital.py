"""One hospital of a segmentation study with MONAI. Its scans are synthetic.

python hospital.py init     writes initial.safetensors
python hospital.py train    joins a series, and validates each global model before training it
python hospital.py test     joins a series without rounds, and scores its model on held-out scans
"""

import os
import sys

import numpy as np
import torch
from monai.data import create_test_image_2d
from monai.losses import DiceCELoss
from monai.metrics import compute_dice
from monai.networks import one_hot
from monai.networks.nets import DynUNet

from gradsharding.torch import save_update
from gradsharding.training import Site

ORGANS = 2
TRAINING, VALIDATION, TEST = range(3)


def build_model() -> DynUNet:
    return DynUNet(
        spatial_dims=2,
        in_channels=1,
        out_channels=ORGANS + 1,
        kernel_size=[3, 3, 3],
        strides=[1, 2, 2],
        upsample_kernel_size=[2, 2],
        filters=[8, 16, 32],
    )


def load_scans(split: int, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return this hospital's images and labels. Each hospital's scanner has its own noise."""
    hospital = int(os.environ.get("GRADSHARDING_SITE_INDEX", "0"))
    generator = np.random.RandomState([hospital, split])
    scans = [
        create_test_image_2d(
            32,
            32,
            num_objs=4,
            rad_min=3,
            rad_max=7,
            noise_max=0.1 + 0.1 * hospital,
            num_seg_classes=ORGANS,
            channel_dim=0,
            random_state=generator,
        )
        for _ in range(count)
    ]
    images, labels = zip(*scans, strict=True)
    return torch.tensor(np.stack(images)).float(), torch.tensor(np.stack(labels)).long()


@torch.no_grad()
def score(model: DynUNet, images: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
    model.eval()
    found = one_hot(model(images).argmax(1, keepdim=True), ORGANS + 1)
    dice = compute_dice(found, one_hot(labels, ORGANS + 1), include_background=False)
    per_organ = dice.nanmean(0)
    return {"mean_dice": per_organ.mean(), "dice": per_organ}


def train(model: DynUNet) -> None:
    images, labels = load_scans(TRAINING, 64)
    validation = load_scans(VALIDATION, 16)
    loss_of = DiceCELoss(to_onehot_y=True, softmax=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    with Site(model, optimizer=optimizer) as site:
        for _ in site.rounds():
            # Validate first. After the epoch, the weights are this hospital's own, and their
            # score would say nothing about the global model.
            site.submit_evaluation(score(model, *validation), num_examples=16)
            model.train()
            for batch in torch.randperm(len(images)).split(4):
                optimizer.zero_grad()
                loss = loss_of(model(images[batch]), labels[batch])
                loss.backward()
                optimizer.step()
            site.submit(num_examples=len(images), metrics={"loss": loss})
        site.submit_evaluation(score(model, *validation), num_examples=16)  # the final model


def test(model: DynUNet) -> None:
    with Site(model) as site:
        for _ in site.models():
            site.submit_evaluation(score(model, *load_scans(TEST, 24)), num_examples=24)


if __name__ == "__main__":
    torch.manual_seed(0)
    match sys.argv[1:]:
        case ["init"]:
            save_update(build_model(), "initial.safetensors", num_examples=None)
        case ["train"]:
            train(build_model())
        case ["test"]:
            test(build_model())
        case _:
            sys.exit(__doc__)
