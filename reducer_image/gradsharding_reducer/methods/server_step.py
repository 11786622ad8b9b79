"""Server optimizers: FedAvgM, FedAdagrad, FedAdam and FedYogi.

Each takes a step from the base toward the mean and keeps state between rounds. Momentum follows Hsu
et al. (2019); with Nesterov momentum it is the outer step of DiLoCo (Douillard et al., 2023). The
others are Algorithm 2 of Reddi et al. (2021). The defaults match Flower's strategies of the same
names.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar

from gradsharding_reducer.methods.base import FoldRequest, Memory, Parameter
from gradsharding_reducer.methods.mean import WeightedMean
from gradsharding_reducer.tiles import SCRATCH_BYTES, step_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding_reducer.findings import Findings
    from gradsharding_reducer.methods.base import FoldMemory, ServerFold, Value
    from gradsharding_reducer.methods.folds.optimizers import Optimizer


def _is_positive(value: Value) -> bool:
    return not isinstance(value, str) and 0 < value <= 1e6


def _is_decay(value: Value) -> bool:
    return not isinstance(value, str) and 0 <= value < 1


def _is_flag(value: Value) -> bool:
    return isinstance(value, bool)


def _positive(name: str, default: float) -> Parameter:
    return Parameter(name, _is_positive, "a number above 0, up to 1000000", default)


def _decay(name: str, default: float) -> Parameter:
    return Parameter(name, _is_decay, "a number from 0 to below 1", default)


_MOMENTS = (_decay("beta1", 0.9), _decay("beta2", 0.99), _positive("tau", 1e-3))


class SteppingMethod(WeightedMean):
    """Takes a step from the base. Statistics and integers get the weighted mean instead."""

    needs_base = True
    steps = True

    def memory(self, sources: int) -> Memory:
        return Memory(accumulator=8, scratch=SCRATCH_BYTES + step_bytes(len(self.vectors)))

    def unstepped_fold(
        self,
        weights: Sequence[int],
        factors: Sequence[float],
        deltas: bool,
        memory: FoldMemory,
        findings: Findings,
    ) -> ServerFold:
        from gradsharding_reducer.methods.folds.clipped_mean import ClippedMeanFold  # loads numpy
        from gradsharding_reducer.methods.folds.server_step import ServerStepFold

        request = FoldRequest(weights, {}, memory, findings, factors)
        # For whole models, the base plus its difference from the mean would not have the mean's bits.
        return ServerStepFold(request, None) if deltas else ClippedMeanFold(request)


class _ServerMethod(SteppingMethod):
    """The weighted mean followed by an optimizer step.

    It holds one range each of an update, the base and every state vector.
    """

    vectors: ClassVar[tuple[str, ...]] = ("momentum", "variance")

    @abstractmethod
    def _optimizer(self, parameters: Mapping[str, Value]) -> Optimizer: ...


class FedAvgM(_ServerMethod):
    """``v = serverMomentum * v + change``; the model moves by ``serverLearningRate * v``, or with
    ``nesterov`` by ``serverLearningRate * (change + serverMomentum * v)``."""

    name = "FedAvgM"
    vectors = ("momentum",)
    parameters = (
        _positive("serverLearningRate", 1.0),
        _decay("serverMomentum", 0.0),
        Parameter("nesterov", _is_flag, "true or false", default=False, flag=True),
    )

    def lacks_momentum(self, parameters: Mapping[str, Value], *, single_step: bool) -> bool:
        # Momentum starts from zero, but Nesterov's lengthens even the first step.
        has_effect = parameters["serverMomentum"] and (parameters["nesterov"] or not single_step)
        return parameters["serverLearningRate"] == 1 and not has_effect

    def _optimizer(self, parameters: Mapping[str, Value]) -> Optimizer:
        from gradsharding_reducer.methods.folds.optimizers import Momentum

        return Momentum(
            float(parameters["serverLearningRate"]),
            float(parameters["serverMomentum"]),
            bool(parameters["nesterov"]),
        )


class FedAdagrad(_ServerMethod):
    """The variance is the sum of all squared changes."""

    name = "FedAdagrad"
    parameters = (
        _positive("serverLearningRate", 0.1),
        _decay("beta1", 0.0),
        _positive("tau", 1e-3),
    )

    def _optimizer(self, parameters: Mapping[str, Value]) -> Optimizer:
        from gradsharding_reducer.methods.folds.optimizers import Adagrad

        return Adagrad(*_adaptive({**parameters, "beta2": 0.0}))


class FedAdam(_ServerMethod):
    """The variance is a moving average of squared changes."""

    name = "FedAdam"
    parameters = (_positive("serverLearningRate", 0.1), *_MOMENTS)

    def _optimizer(self, parameters: Mapping[str, Value]) -> Optimizer:
        from gradsharding_reducer.methods.folds.optimizers import Adam

        return Adam(*_adaptive(parameters))


class FedYogi(_ServerMethod):
    """Like FedAdam, but the variance decays slowly when changes become small."""

    name = "FedYogi"
    parameters = (_positive("serverLearningRate", 0.01), *_MOMENTS)

    def _optimizer(self, parameters: Mapping[str, Value]) -> Optimizer:
        from gradsharding_reducer.methods.folds.optimizers import Yogi

        return Yogi(*_adaptive(parameters))


def _adaptive(parameters: Mapping[str, Value]) -> tuple[float, float, float, float]:
    rate, beta1, beta2, tau = (
        float(parameters[name]) for name in ("serverLearningRate", "beta1", "beta2", "tau")
    )
    return rate, beta1, beta2, tau
