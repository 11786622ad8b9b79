"""An ordinary Lightning model and its data. Run this file to save the series' initial model."""

import torch
from lightning import LightningModule
from safetensors.torch import save_model
from sklearn.datasets import load_digits
from torch import nn

digits = load_digits()
images = torch.tensor(digits.data / 16, dtype=torch.float32)
labels = torch.tensor(digits.target)
held_out = torch.arange(len(labels)) % 5 == 0


class Classifier(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.3)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, targets = batch
        loss = nn.functional.cross_entropy(self.layers(inputs), targets)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        inputs, targets = batch
        is_correct = self.layers(inputs).argmax(dim=1) == targets
        self.log("accuracy", is_correct.float().mean())


if __name__ == "__main__":
    torch.manual_seed(0)
    # Only the network, so that a loss's class weights would stay at each site.
    save_model(Classifier().layers, "initial.safetensors")
