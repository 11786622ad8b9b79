"""Look after what a site carries between rounds: optimizer state, schedule and local tensors.

Loading a global model repairs none of these, so damage to them would last for the whole series.

- After a NaN or an infinity, the optimizer's state is discarded, and the local tensors return to
  their values at the previous load.
- When the series goes back, the optimizer's state is discarded. Finite local tensors stay.
- A secure round that the site did not confirm is undone entirely. The coordinator may have sent
  this site alone a crafted model. Huge moments, an exhausted schedule or a ruined local layer
  would then make its later updates vanish, and expose those of another site. This stops only that
  attack: a coordinator can still ruin every site, and reset only one.

A rank may see only its own shards, so the ranks agree on each repair before they make it.
"""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch

from gradsharding._site.federation.secure.carried_state import carried_state_warning
from gradsharding._site.in_process.messages import log, tell
from gradsharding._site.pytorch.state import state_of
from gradsharding._site.pytorch.tensors import identity
from gradsharding._site.training.carried.local_values import LocalValues
from gradsharding._site.training.carried.optimizers import (
    discard_gradients,
    discard_state,
    groups_of,
    has_non_finite_state,
)
from gradsharding._site.training.carried.tensor_memory import count_non_finite, has_nan
from gradsharding._site.training.setups import MASTER_WEIGHTS, count_outside, steps_copies
from gradsharding.formats.header import listed

if TYPE_CHECKING:
    from collections.abc import Collection

    from gradsharding._site.in_process.offer import Offer
    from gradsharding._site.training.ranks import Ranks

_FIND_THE_CAUSE = "Look for a bad batch, too high a learning rate, or a ruined global model"


class CarriedState:
    """One rank's state besides the shared tensors. Every rank must make the same calls."""

    def __init__(
        self, model: torch.nn.Module, optimizer: Any, scheduler: Any, ranks: Ranks
    ) -> None:
        self._model = model
        self._optimizer = optimizer
        self._scheduler = scheduler
        self._ranks = ranks
        self._values = LocalValues()
        self._groups: list[dict[str, Any]] = []
        self._schedule: dict[str, Any] = {}
        self._is_unconfirmed = False
        self._has_loaded = False
        self._trained: set[str] = set()
        """The local tensors that are trainable or have changed, unlike constant buffers."""
        self._reported: set[str] = set()

    def before_load(self, offer: Offer) -> None:
        """Discard whatever would spoil the training of the global model that has arrived."""
        if offer.reset_state:
            self._reset()
        elif self._optimizer is None:
            self._report_unknown_optimizer(offer)
        elif self._ranks.on_any(has_non_finite_state(self._optimizer)):
            self._reset_optimizer()
            self._tell_once(
                "optimizer",
                "the optimizer's state had a NaN or an infinity, which would spoil every later "
                f"update, so this site has discarded it. {_FIND_THE_CAUSE}",
            )
        self._repair_local_tensors()

    def after_load(self, offer: Offer, shared: Collection[str], *, is_secure: bool) -> None:
        """Record the state that goes with a global model, which provided the ``shared`` tensors."""
        if offer.is_final:
            self.confirm()  # no later update could suffer from the last round
            self._values.close()
            self._report_going_back(offer)
            return
        if offer.model is None and not is_secure:
            if any(map(torch.nn.parameter.is_lazy, self._model.parameters())):
                return  # they have no values until the first batch
            # The first update decides what the global model will have.
            shared = list(filter(offer.selection.takes, state_of(self._model).tensors))
        local = self._local_tensors(shared)
        trainable = {identity(tensor) for tensor in self._parameters() if tensor.requires_grad}
        self._trained &= local.keys()
        self._trained |= {name for name in local if identity(local[name]) in trainable}
        if is_secure:
            self._record_secure_round(local)
            self._report_carried_state()
        else:
            self._record_floats(local)
        if offer.reset_state:
            self._report_going_back(offer)
        if not self._has_loaded:
            self._check_start(local)
        self._has_loaded = True

    def confirm(self) -> None:
        """Keep what the site has learned in a secure round, because it has completed that."""
        self._is_unconfirmed = False

    def close(self) -> None:
        """Undo an unconfirmed round, which a checkpoint or a later site would otherwise inherit."""
        if self._is_unconfirmed:
            with suppress(RuntimeError):  # the site may be ending because its device has failed
                self._reset()
        self._values.close()

    def _reset(self) -> None:
        if self._is_unconfirmed:
            if self._scheduler is not None:
                self._scheduler.load_state_dict(copy.deepcopy(self._schedule))
            for group, settings in zip(groups_of(self._optimizer), self._groups, strict=False):
                _restore_settings(group, settings)
            self._values.restore(self._tensors())
        self._reset_optimizer()  # last, because some of its state may be among those settings

    def _reset_optimizer(self) -> None:
        discard_gradients(self._parameters(), self._optimizer)
        discard_state(self._optimizer)

    def _repair_local_tensors(self) -> None:
        if not self._has_loaded:
            return
        tensors = self._tensors()
        changed = self._values.changed(tensors)
        self._trained.update(changed)
        diverged = [name for name in changed if self._values.has_diverged(name, tensors[name])]
        if not self._ranks.on_any(bool(diverged)):
            return
        # All of them: next to an infinite variance, the mean is finite but just as useless.
        self._values.restore(tensors)
        self._tell_once(
            "local",
            f"training has left a NaN or an infinity in {_place(diverged)}, so all local tensors "
            f"have returned to their values from before the last round. {_FIND_THE_CAUSE}",
        )

    def _record_secure_round(self, local: dict[str, torch.Tensor]) -> None:
        self._groups = [_settings_of(group) for group in groups_of(self._optimizer)]
        if self._scheduler is not None:
            self._schedule = copy.deepcopy(self._scheduler.state_dict())
        self._values.save(local)
        self._is_unconfirmed = True

    def _record_floats(self, local: dict[str, torch.Tensor]) -> None:
        """Record what can diverge, and so skip the packed weights of a quantized base model."""
        floats = {
            identity(tensor)
            for tensor in (*self._parameters(), *self._model.buffers())
            if tensor.is_floating_point() or tensor.is_complex()
        }
        recorded = {name: tensor for name, tensor in local.items() if identity(tensor) in floats}
        try:
            self._values.save(recorded)
        except OSError as error:
            # Only a repair needs the copy, so a healthy site can go on without it.
            self._values.close()
            self._tell_once(
                "disk",
                "this site cannot keep a copy of its local tensors, and so could not restore them "
                f"after a NaN: set TMPDIR to a folder with space for them ({error})",
            )

    def _check_start(self, local: dict[str, torch.Tensor]) -> None:
        """Report what was wrong before the first load, and therefore cannot be repaired."""
        if steps_copies(self._model, self._optimizer):
            self._tell_once("copies", MASTER_WEIGHTS)
        elif count := count_outside(self._model, self._optimizer):
            self._tell_once(
                "outside",
                "the optimizer trains tensors outside the model, such as a loss's classifier, and "
                f"these stay at this site ({count} in all): to share them, make them part of the "
                "model, also in the series' initial one",
            )
        ruined = [name for name, tensor in local.items() if _is_ruined(name, tensor)]
        if self._ranks.on_any(bool(ruined)):
            self._tell_once(
                "start",
                f"this site starts with a NaN or an infinity in {_place(ruined)}, which no global "
                "model replaces: start it from an earlier checkpoint, or initialize them again",
            )

    def _report_unknown_optimizer(self, offer: Offer) -> None:
        if not self._has_loaded or offer.is_final:
            return
        trainable = [tensor for tensor in self._model.parameters() if tensor.requires_grad]
        if self._ranks.on_any(any(map(has_nan, trainable))):
            self._tell_once(
                "optimizer",
                "training has left a NaN in the model. If the optimizer keeps state, that spoils "
                "every later update too: pass optimizer= to Site, which then discards the state",
            )

    def _report_going_back(self, offer: Offer) -> None:
        if offer.restart_round is not None and self._trained:
            self._tell_once(
                f"restart {offer.restart_round}",
                f"the series has gone back, but this site's local {listed(sorted(self._trained))} "
                "keep anything that they learned from the discarded models: if the site's results "
                "stay poor, restore them from an earlier checkpoint",
            )

    def _report_carried_state(self) -> None:
        carried = []
        if self._optimizer is not None:
            carried.append("an optimizer")
        if self._scheduler is not None:
            carried.append("a schedule")
        if self._trained:
            carried.append(f"the local {listed(sorted(self._trained))}")
        if carried:
            self._tell_once("secure", carried_state_warning(" and ".join(carried)))

    def _tell_once(self, topic: str, message: str) -> None:
        if not self._ranks.is_first:
            return
        if topic in self._reported:
            log.debug(message)
        else:
            self._reported.add(topic)
            tell(message)

    def _parameters(self) -> list[torch.Tensor]:
        parameters = list(self._model.parameters())
        for group in groups_of(self._optimizer):
            parameters.extend(group["params"])
        return parameters

    def _local_tensors(self, shared: Collection[str]) -> dict[str, torch.Tensor]:
        """Select the tensors that are neither shared nor frozen."""
        tensors = self._tensors()
        skipped = {identity(tensors[name]) for name in shared}
        skipped |= {
            identity(parameter)
            for parameter in self._model.parameters()
            if not parameter.requires_grad
        }
        return {name: tensor for name, tensor in tensors.items() if identity(tensor) not in skipped}

    def _tensors(self) -> dict[str, torch.Tensor]:
        """Return the model's tensors, and those that only the optimizer trains, such as a loss's."""
        tensors = dict(state_of(self._model).tensors)
        in_model = {identity(tensor) for tensor in tensors.values()}
        for group_index, group in enumerate(groups_of(self._optimizer)):
            for index, parameter in enumerate(group["params"]):
                if parameter.requires_grad and identity(parameter) not in in_model:
                    tensors[f"optimizer/{group_index}/{index}"] = parameter.detach()
        return tensors


def _is_ruined(name: str, tensor: torch.Tensor) -> bool:
    """Judge a tensor without earlier values. Masks and quantizers start with infinities."""
    if name.endswith("running_var"):
        return count_non_finite(tensor) > 0
    return tensor.is_floating_point() and has_nan(tensor)


def _place(names: list[str]) -> str:
    return f"the local {listed(names)}" if names else "another rank's local tensors"


def _settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Copy the learning rate, and whatever else a schedule may change, such as the momentum."""
    return copy.deepcopy({key: value for key, value in group.items() if key != "params"})


def _restore_settings(group: dict[str, Any], settings: dict[str, Any]) -> None:
    for key, value in settings.items():
        if isinstance(group.get(key), torch.Tensor):
            group[key].copy_(value)  # a compiled step keeps reading the same tensor
        else:
            group[key] = copy.deepcopy(value)
