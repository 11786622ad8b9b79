"""Plan rounds on Lambda from a model's layout alone, to get what ``plan`` would print for them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from analysis.table_cells import DEFAULT_LIMIT
from baselines.ours import ON_LAMBDA
from harness.specs import round_spec
from harness.updates import Workload

from gradsharding._coordinator.planning.estimates.cost import of_readers, of_updates
from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    PinnedInput,
    StateVector,
    keeps_residual,
    state_layout,
)
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.platforms.aws_lambda.prices import PRICES
from gradsharding._tools.plans.estimates import estimated
from gradsharding_reducer.task import DELTAS, RESIDUAL, Extent

if TYPE_CHECKING:
    from harness.layouts import Layout

    from gradsharding._coordinator.planning.plan import Plan
    from gradsharding.api.spec import RoundSpec


@dataclass(frozen=True)
class PlannedRound:
    """A round of FedAvg. With an ``encoding``, it is a later round of a compressed series."""

    layout: Layout
    sites: int
    encoding: str | None = None
    memory_mib: int = 256
    max_concurrency: int = DEFAULT_LIMIT

    @property
    def seconds(self) -> float:
        """Return the estimated time."""
        return self._estimate["seconds"]

    @property
    def shards(self) -> int:
        """Return the number of shards."""
        return len(self._plan.shards)

    @property
    def usd(self) -> float:
        """Return the estimated cost of the aggregation, without the sites' requests."""
        sizes = planned_bytes(self._plan)
        patch_bytes = sizes.download if sizes.is_patch else 0
        gets = of_readers(self.sites, sizes.model, patch_bytes=patch_bytes)
        puts = of_updates(sizes.upload, self.sites, is_on_aws=True).puts
        return self._estimate["usd"] - gets * PRICES.get - puts * PRICES.put

    @property
    def functions_usd(self) -> float:
        """Return Lambda's estimated charge alone."""
        return self._estimate["usd_functions"]

    @cached_property
    def _estimate(self) -> dict[str, float]:
        row = estimated(self._spec, [self._plan], DEFAULT)
        assert row is not None  # Lambda has prices
        return row

    @cached_property
    def _spec(self) -> RoundSpec:
        return round_spec(
            Workload(self.layout, self.sites),
            store={"region": "us-east-1"},
            bucket="bench",
            output={"key": "model.safetensors"},
            memory_mib=self.memory_mib,
            shards=None,
            function={**ON_LAMBDA, "timeoutSeconds": None, "maxConcurrency": self.max_concurrency},
        )

    @cached_property
    def _plan(self) -> Plan:
        dtype = self.layout.dtype
        layout = TensorLayout.of((name, dtype, shape) for name, shape in self.layout.tensors)
        base = _compressed_base(layout, self.encoding) if self.encoding else None
        return plan_before_updates(self._spec, layout, base, self.sites)


def _compressed_base(layout: TensorLayout, encoding: str) -> BaseModelPlan:
    vectors = []
    if keeps_residual(encoding, layout):
        before = _pinned("previous-residual", state_layout(layout))
        vectors.append(StateVector(RESIDUAL, before, "residual"))
    patch = PatchOutput(encoding, "patch")
    return BaseModelPlan(DELTAS, _pinned("base", layout), tuple(vectors), patch)


def _pinned(key: str, layout: TensorLayout) -> PinnedInput:
    return PinnedInput(UpdateObject(key, ""), (Extent(0, layout.size, 0, 0),))
