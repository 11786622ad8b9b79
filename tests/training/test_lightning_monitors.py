"""Lightning's checkpoints and early stopping, which watch a site's own validation."""

from pathlib import Path

import pytest
import torch
from support.e2e.waiting import wait_for
from torch.utils.data import DataLoader, TensorDataset
from training.live_series import PATIENCE
from training.trainers import told

pytest.importorskip("lightning", reason="`make torch-oldest` has no Lightning")

from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from training.lightning_sites import (
    BATCH,
    AtStep,
    Regression,
    Validating,
    assert_final,
    examples,
    federated,
    loader,
    loss_of,
    network,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


class BestAt(Regression):
    """Its error is the distance from one step, so that a test chooses the best checkpoint."""

    def __init__(self, step=0):
        super().__init__()
        self._best_step = step

    def validation_step(self, _batch):
        self.log("error", float(abs(self.global_step - self._best_step)))


class Skewed(Validating):
    """Learns steadily, so that each local epoch improves its own validation."""

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.02)

    def test_step(self, batch):
        self.log("error", loss_of(self.net, batch))


def skewed_loader(name):
    """Return one batch, whose targets are higher at one site than at the other."""
    inputs, targets = examples(BATCH).tensors
    offset = {"north": 1, "south": -1}[name]
    return DataLoader(TensorDataset(inputs, targets + offset), BATCH)


def fit(series, module, *callbacks, ckpt_path=None, **settings):
    """Train in rounds of four steps, and epochs of two."""
    trainer = federated(
        series, steps=4, enable_checkpointing=True, callbacks=list(callbacks), **settings
    )
    trainer.fit(module, loader(8), loader(4), ckpt_path=ckpt_path)
    return trainer


def assert_holds(path, series, number):
    assert_final(Regression.load_from_checkpoint(path), series, number)


def names_in(folder):
    return sorted(path.name for path in folder.iterdir())


def test_best_checkpoint_that_is_tested_is_the_final_model(start_series, tmp_path, caplog):
    series = start_series(network(), ["north", "south"], 2)

    def take_part(name):
        saver = ModelCheckpoint(tmp_path / name, monitor="error")
        trainer = federated(series, name, steps=8, enable_checkpointing=True, callbacks=[saver])
        module = Skewed()
        trainer.fit(module, skewed_loader(name), skewed_loader(name))
        (result,) = trainer.test(module, skewed_loader(name), ckpt_path="best", verbose=False)
        assert saver.best_model_score.item() == pytest.approx(result["error"])
        return module

    for module in series.run_sites(take_part).values():
        assert_final(module, series, 2)
    assert any("final.ckpt" in message for message in told(caplog))


@pytest.mark.parametrize(
    ("saving", "settings"),
    [
        ({"save_last": True}, {}),
        ({"save_last": "link"}, {}),
        ({"save_last": True, "save_weights_only": True}, {}),
        ({"save_last": True}, {"check_val_every_n_epoch": 3}),
        ({"save_last": True}, {"options": {"overlap": True}}),
    ],
    ids=["plain", "link", "weights only", "rare validation", "overlap"],
)
def test_final_model_is_saved_beside_a_local_best(start_series, tmp_path, caplog, saving, settings):
    series = start_series(network(), ["north"], 2)
    saver = ModelCheckpoint(tmp_path, "{step}", monitor="error", **saving)
    trainer = fit(series, BestAt(6), saver, **settings)

    assert names_in(tmp_path) == ["final.ckpt", "last.ckpt", "step=6.ckpt"]
    assert saver.best_model_path == str(tmp_path / "final.ckpt")
    assert saver.best_model_score == 2
    assert_holds(saver.best_model_path, series, 2)
    assert_holds(tmp_path / "last.ckpt", series, 2)
    assert torch.load(tmp_path / "step=6.ckpt")["global_step"] == 6
    has_optimizer = "optimizer_states" in torch.load(saver.best_model_path)
    assert has_optimizer != saver.save_weights_only
    assert trainer.check_val_every_n_epoch == settings.get("check_val_every_n_epoch", 1)
    (message,) = told(caplog)
    assert saver.best_model_path in message


def test_model_between_two_overlapping_rounds_is_local(start_series, tmp_path):
    series = start_series(network(), ["north"], 2)
    saver = ModelCheckpoint(tmp_path, monitor="error")
    fit(series, BestAt(4), saver, options={"overlap": True})
    assert_holds(saver.best_model_path, series, 2)


def test_local_model_that_overwrites_a_global_one_is_not_best(start_series, tmp_path):
    series = start_series(network(), ["north"], 2)
    saver = ModelCheckpoint(tmp_path, "best", monitor="error")
    fit(series, BestAt(6), saver)
    assert_holds(saver.best_model_path, series, 2)


def test_final_model_of_an_earlier_run_is_kept(start_series, tmp_path):
    (tmp_path / "final.ckpt").write_text("earlier")
    series = start_series(network(), ["north"], 1)
    saver = ModelCheckpoint(tmp_path, every_n_train_steps=3)
    fit(series, BestAt(), saver)

    assert (tmp_path / "final.ckpt").read_text() == "earlier"
    assert Path(saver.best_model_path).name == "final-v1.ckpt"
    assert_holds(saver.best_model_path, series, 1)


def test_last_checkpoint_is_final_beside_an_earlier_global_best(start_series, tmp_path, caplog):
    series = start_series(network(), ["north"], 2)
    saver = ModelCheckpoint(tmp_path, monitor="error", save_last=True)
    fit(series, BestAt(4), saver)

    assert_holds(saver.best_model_path, series, 1)
    assert_holds(tmp_path / "last.ckpt", series, 2)
    assert told(caplog) == []


def test_loading_the_last_checkpoint_does_not_bring_a_local_best_back(start_series, tmp_path):
    series = start_series(network(), ["north"], 1)
    saver = ModelCheckpoint(tmp_path, monitor="error", save_top_k=2, save_last=True)
    trainer = fit(series, BestAt(2), saver)
    trainer.validate(BestAt(), loader(4), ckpt_path="last", verbose=False)
    assert_holds(saver.best_model_path, series, 1)


@pytest.mark.parametrize(
    ("saving", "settings", "step"),
    [
        ({"monitor": "error"}, {}, 4),
        ({"monitor": "error", "save_weights_only": True}, {}, 4),
        ({"monitor": "step", "mode": "max"}, {}, 8),
        ({}, {"options": {"overlap": True}}, 8),
    ],
    ids=["plain", "weights only", "by step", "overlap"],
)
def test_best_file_that_is_global_stays(start_series, tmp_path, caplog, saving, settings, step):
    series = start_series(network(), ["north"], 2)
    saver = ModelCheckpoint(tmp_path, "{step}", **saving)
    fit(series, BestAt(4), saver, **settings)

    assert names_in(tmp_path) == [f"step={step}.ckpt"]
    assert_holds(saver.best_model_path, series, step // 4)
    assert told(caplog) == []


def test_link_to_the_final_model_stays(start_series, tmp_path):
    series = start_series(network(), ["north"], 1)
    fit(series, BestAt(), ModelCheckpoint(tmp_path, save_last="link"))
    assert (tmp_path / "last.ckpt").is_symlink()
    assert_holds(tmp_path / "last.ckpt", series, 1)


def test_global_best_stays_after_resuming(start_series, tmp_path, caplog):
    series = start_series(network(), ["north"], 2)
    crash = AtStep(5, lambda _trainer: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        fit(series, BestAt(4), crash, ModelCheckpoint(tmp_path, "best", monitor="error"))
    saver = ModelCheckpoint(tmp_path, "best", monitor="error")
    fit(series, BestAt(4), saver, ckpt_path=tmp_path / "best.ckpt")

    assert_holds(saver.best_model_path, series, 1)
    assert told(caplog) == []


def test_added_rounds_replace_the_final_model_as_the_best(start_series, tmp_path):
    def saving():
        return ModelCheckpoint(tmp_path, monitor="error", save_last=True)

    series = start_series(network(), ["north"], 1)
    fit(series, BestAt(2), saving())
    series.wait()
    series.change(rounds=2)
    wait_for("round 2", lambda: series.is_collecting(2), PATIENCE)
    saver = saving()
    fit(series, BestAt(2), saver, ckpt_path=tmp_path / "last.ckpt")
    assert_holds(saver.best_model_path, series, 2)


def test_several_savers_keep_naming_the_final_model(start_series, tmp_path, caplog):
    series = start_series(network(), ["north"], 2)
    savers = [
        ModelCheckpoint(tmp_path, "lowest", monitor="error", save_last=True),
        ModelCheckpoint(tmp_path, "first", monitor="step", save_weights_only=True),
        ModelCheckpoint(tmp_path / "periodic", every_n_train_steps=3),
    ]
    trainer = fit(series, BestAt(6), *savers)
    for name in ("final.ckpt", "last.ckpt"):
        trainer.validate(BestAt(), loader(4), ckpt_path=tmp_path / name, verbose=False)
        for saver in savers:
            assert_holds(saver.best_model_path, series, 2)

    assert names_in(tmp_path) == [
        "final.ckpt",
        "first.ckpt",
        "last.ckpt",
        "lowest.ckpt",
        "periodic",
    ]
    assert "optimizer_states" in torch.load(tmp_path / "final.ckpt")
    assert len(told(caplog)) == 2


def test_site_that_leaves_early_keeps_its_best(start_series, tmp_path):
    series = start_series(network(), ["north"], 3)
    saver = ModelCheckpoint(tmp_path, "{step}", monitor="error")
    fit(series, BestAt(2), saver, max_steps=6)
    assert names_in(tmp_path) == [Path(saver.best_model_path).name] == ["step=2.ckpt"]


def test_global_models_do_not_exhaust_the_patience(start_series, caplog):
    series = start_series(network(), ["north", "south"], 3)

    def take_part(name):
        module = Skewed()
        trainer = federated(series, name, steps=12, callbacks=[EarlyStopping("error")])
        trainer.fit(module, skewed_loader(name), skewed_loader(name))
        if trainer.global_step < 36:
            pytest.fail(f"{name} has left at step {trainer.global_step}")
        return module

    for module in series.run_sites(take_part).values():
        assert_final(module, series, 3)
    assert told(caplog) == []


@pytest.mark.parametrize(
    ("steps", "last_step"), [(1, 6), (2, 6), (4, 8)], ids=["rare", "once per round", "often"]
)
def test_site_that_does_not_improve_leaves(start_series, caplog, steps, last_step):
    series = start_series(network(), ["north"], 8)
    trainer = federated(series, steps=steps, callbacks=[EarlyStopping("error", patience=2)])
    trainer.fit(BestAt(0), loader(8), loader(4))

    assert trainer.global_step == last_step
    assert "leaves the series" in told(caplog)[0]
