"""The callback that the example of 0.13.0 told users to copy. Their copies must keep working."""

from lightning import Callback, LightningModule, Trainer

from gradsharding.training import Site


class Federate(Callback):
    """Exchange the model after every ``steps`` optimizer steps, until the series ends."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def on_train_start(self, trainer: Trainer, model: LightningModule) -> None:
        # Only now does the optimizer exist, and the model is on its device.
        self.site = Site(model, optimizer=trainer.optimizers[0])
        self.rounds = self.site.rounds()
        self.start_round(trainer, model)

    def on_train_batch_end(self, trainer: Trainer, model: LightningModule, *_: object) -> None:
        if self.round.should_stop() or trainer.global_step >= self.last_step:
            examples = len(trainer.train_dataloader.dataset)
            self.site.submit(num_examples=examples, metrics=trainer.callback_metrics)
            self.start_round(trainer, model)

    def on_train_end(self, *_: object) -> None:
        self.site.close()

    def on_exception(self, *_: object) -> None:
        if hasattr(self, "site"):
            self.site.close()

    def start_round(self, trainer: Trainer, model: LightningModule) -> None:
        self.round = next(self.rounds, None)  # loads the global model
        self.last_step = trainer.global_step + self.steps
        if self.site.wants_evaluation:
            self.site.submit_evaluation(model.evaluate())
        if self.round is None:
            trainer.should_stop = True
