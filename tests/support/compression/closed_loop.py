"""Train over many rounds with the real encoder and the real checks, but without a store."""

from typing import NamedTuple

import numpy as np

from gradsharding._site.federation.compression_checks.checks import CompressionChecks
from gradsharding._site.federation.state_folder import StateFolder
from gradsharding._site.model_files import floats
from gradsharding._site.model_files.compressing import DeltaRules
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding.formats.metadata.encoding import chosen_encodings
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import QUANTIZATIONS


class Outcome(NamedTuple):
    """The last model's score, and the first site's warnings as pairs of a code and a tensor."""

    score: float
    warnings: list


def code_and_tensor(message):
    return message.removeprefix("warning: ").partition(":")[0], message.split("'")[-2]


def run(workload, encoding, rounds, folder, *, buffers=None, diloco=False):
    """Run FedAvg, or with ``diloco`` the Nesterov momentum that the manual gives for DiLoCo."""
    model = dict(workload.initial)
    rules = DeltaRules(encoding, buffers=buffers)
    uplinks = [_Link(model, rules) for _ in range(workload.sites)]
    downlink = _Link(model, rules)
    momentum = dict.fromkeys(model, 0)
    messages = []
    state = StateFolder(folder / "state")
    checks = CompressionChecks(state, messages.append)
    with state.opened():
        checks.check_model(_tensors(model).copy, rules, is_next=False)
        for _ in range(rounds):
            totals = dict.fromkeys(model, 0)
            for site, uplink in enumerate(uplinks):
                trained = workload.train(model, site)
                if site == 0:
                    checks.check_update(_tensors(trained).copy, _tensors(model), rules)
                for name, values in model.items():
                    totals[name] += uplink.send(name, trained[name] - values)
            for name, total in totals.items():
                step = total / workload.sites
                if diloco:
                    momentum[name] = 0.9 * momentum[name] + step
                    step = 0.7 * (step + 0.9 * momentum[name])
                model[name] = np.asarray(model[name] + downlink.send(name, step), "f4")
            checks.check_model(_tensors(model).copy, rules, is_next=True)
    state.remove()
    return Outcome(workload.score(model), [code_and_tensor(message) for message in messages])


class _Link:
    """Quantizes the steps of one sender, and keeps any residuals."""

    def __init__(self, model, rules):
        self._encoding = rules.encoding
        kinds = [(name, "F32", values.shape) for name, values in model.items()]
        self._encoded = chosen_encodings(kinds, rules.encoding, statistics(model, rules.buffers))
        self._residuals = dict.fromkeys(model, 0)

    def send(self, name, step):
        if self._encoding is None or name not in self._encoded:
            return step
        if not QUANTIZATIONS[self._encoding].keeps_residual:
            return _quantized(step, self._encoding)
        wanted = step + self._residuals[name]
        sent = _quantized(wanted, self._encoding)
        self._residuals[name] = wanted - sent
        return sent


def _quantized(step, encoding):
    native = floats.kernels()
    if native is None:
        return floats.rounded(step.astype("f8").ravel(), encoding)[: step.size].reshape(step.shape)
    values = ("F32", _bytes(step))
    blocks, _ = native.quantize(encoding, values, None, None, 1e38, keeps_error=False)
    zeros = ("F32", _bytes(np.zeros(step.size, "f4")))
    return np.frombuffer(native.apply(encoding, blocks, zeros), "f4").reshape(step.shape)


def _bytes(values):
    return np.ascontiguousarray(values, "f4").reshape(-1).view("u1").data


def _tensors(model):
    return {
        name: TensorToWrite(name, "F32", values.shape, [_bytes(values)])
        for name, values in model.items()
    }
