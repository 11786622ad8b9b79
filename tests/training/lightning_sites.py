"""A tiny LightningModule, and the plain FedAvg loop that its federation must equal."""

import copy
from itertools import cycle

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gradsharding.training import federate

QUIET = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}
BATCH = 4


def network(seed=0):
    """Return a network whose values do not depend on what other threads draw."""
    net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    generator = torch.Generator().manual_seed(seed)
    for parameter in net.parameters():
        nn.init.uniform_(parameter, -1, 1, generator=generator)
    return net


def examples(count=16, seed=0):
    inputs = torch.randn(count, 3, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs.sum(dim=1, keepdim=True))


def loader(count=16, seed=0):
    return DataLoader(examples(count, seed), batch_size=BATCH)


def loss_of(net, batch):
    inputs, targets = batch
    return nn.functional.mse_loss(net(inputs), targets)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


class Steps:
    """The methods of a module under either of Lightning's names. It starts from other weights."""

    def __init__(self, schedule=None, interval="step"):
        super().__init__()
        self.net = network(seed=1)
        self.rates = []
        self._schedule = schedule
        self._interval = interval

    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        if self._schedule is None:
            return optimizer
        scheduler = self._schedule(optimizer, self.trainer)
        return [optimizer], [{"scheduler": scheduler, "interval": self._interval}]

    def training_step(self, batch):
        self.rates.append(self.trainer.optimizers[0].param_groups[0]["lr"])
        return loss_of(self.net, batch)


class Regression(Steps, lightning.LightningModule):
    pass


class Validating(Regression):
    def validation_step(self, batch):
        assert not self.net.training
        self.log("error", loss_of(self.net, batch))


class TwoOptimizers(Regression):
    """Steps each layer with its own optimizer, which equals one optimizer for both."""

    def __init__(self, *, is_wrapped=True):
        super().__init__()
        self.automatic_optimization = False
        self._is_wrapped = is_wrapped

    def configure_optimizers(self):
        return [sgd(self.net[0].parameters()), sgd(self.net[2].parameters())]

    def training_step(self, batch):
        self.zero_grad()
        self.manual_backward(loss_of(self.net, batch))
        for optimizer in self.optimizers(use_pl_optimizer=self._is_wrapped):
            optimizer.step()


class AtStep(lightning.Callback):
    """Calls a function before the batch that follows a number of steps."""

    def __init__(self, step, function):
        self._step = step
        self._function = function

    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step == self._step:
            self._function(trainer)


def linear(optimizer, trainer):
    total = trainer.estimated_stepping_batches
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)


def one_cycle(optimizer, trainer):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, trainer.estimated_stepping_batches)


def rates_of(schedule, steps):
    optimizer = sgd(network().parameters())
    scheduler = schedule(optimizer, lightning.Trainer(**QUIET, max_epochs=-1, max_steps=steps))
    rates = []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def federated(series, name="north", *, steps=3, options=None, package=lightning, **settings):
    trainer = package.Trainer(**QUIET | settings)
    federate(trainer, steps=steps, **series.arguments(name), **options or {})
    return trainer


def fedavg(loaders, rounds, steps, *, accumulated=1, after_step=lambda net: None):
    """Return the final model of sites that keep their optimizers and their place in the data."""
    state = network().state_dict()
    nets = [network() for _ in loaders]
    optimizers = [sgd(net.parameters()) for net in nets]
    streams = [cycle(each) for each in loaders]
    sizes = [len(each.dataset) for each in loaders]
    for _ in range(rounds):
        total = dict.fromkeys(state, 0)
        for net, optimizer, stream, size in zip(nets, optimizers, streams, sizes, strict=True):
            net.load_state_dict(state)
            for _ in range(steps):
                optimizer.zero_grad()
                for _ in range(accumulated):
                    (loss_of(net, next(stream)) / accumulated).backward()
                optimizer.step()
                after_step(net)
            for name, tensor in net.state_dict().items():
                total[name] += tensor * size / sum(sizes)
        state = copy.deepcopy(total)
    return state


def assert_final(module, series, rounds, expected=None):
    final = series.model(rounds)
    torch.testing.assert_close(dict(module.net.state_dict()), final, rtol=0, atol=0)
    if expected is not None:
        torch.testing.assert_close(final, expected)
