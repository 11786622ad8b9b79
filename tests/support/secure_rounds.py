"""Real secure rounds on the in-memory store, with sites that act between reconciliations."""

import asyncio
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import safetensors.numpy
from support import round_kit
from support.inline_platform import InlinePlatform
from support.round_kit import NO_PAUSES, PREFIX, Clock, make_round, output_tensors
from support.secure_kit import MemoryRound

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.rounds.state.step import Intent
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._site.model_files.compressing import DeltaRules
from gradsharding._site.model_files.masking import Scale, pair_tensors, write_masked
from gradsharding.api.secure import SecureRound
from gradsharding.formats.metadata.masked import MASKED

BASE = "models/0.safetensors"
PHASES = list(Phase)
DEADLINE, WINDOW = 120, 30
"""Seconds for collection, and for each phase without training."""


def resource(roster, number=1, **changes):
    """Return the resource of a secure round."""
    settings = {
        "secureAggregation": SecureRound(roster, number).to_resource(),
        "members": [{"name": name} for name in roster.names],
        "aggregation": {"base": {"key": BASE}, "weighting": "Uniform"},
        "updates_content": "Deltas",
        "updates_deadlineSeconds": DEADLINE,
    }
    return round_kit.manifest(**settings | changes)


def secure_spec(roster, number=1, **changes):
    return round_kit.parse_round(resource(roster, number, **changes))


class Sites:
    """The members of a roster. ``dropouts`` names the first phase in which a site is silent."""

    def __init__(self, bucket, roster, number=1, dropouts=None, **options):
        self.bucket, self.roster = bucket, roster
        self.dropouts = dict(dropouts or {})
        self.kit = MemoryRound(roster, number, **options)
        self.base = {name: t for name, t in round_kit.tensors(0).items() if name != "steps"}
        self.deltas = {
            name: {key: round_kit.tensors(seed)[key] / 8 for key in self.base}
            for seed, name in enumerate(roster.names, 1)
        }
        self.done = dict.fromkeys(roster.names, 0)
        bucket.put(BASE, safetensors.numpy.save(self.base))

    def act(self, names=None):
        """Let each site write its next message if it can. Return whether any did."""
        return sum(map(self._act, self.roster.names if names is None else names)) > 0

    def _act(self, name):
        index, published = self.done[name], None
        if index == len(PHASES) or self.dropouts.get(name) is PHASES[index]:
            return False
        if index:
            published = self.bucket.get(published_key(PREFIX, PHASES[index - 1]))
            if published is None or f'"{name}"'.encode() not in published:
                return False
        body = self.kit.step(name, PHASES[index], published)
        if PHASES[index] is Phase.UPDATE:
            body = self._mask(name, body)
        self.bucket.put(message_key(PREFIX, PHASES[index], name), body)
        self.done[name] += 1
        return True

    def _mask(self, name, statement):
        scale = Scale(self.roster.weight_of(name), self.roster.total_weight, self.roster.range)
        with tempfile.TemporaryDirectory() as folder:
            base, update, target = (Path(folder, f"{n}.safetensors") for n in "but")
            base.write_bytes(safetensors.numpy.save(self.base))
            update.write_bytes(safetensors.numpy.save(self.deltas[name]))
            tensors = pair_tensors(update, base, DeltaRules(None, True))
            write_masked(target, tensors, scale, self.kit.streams[name], {MASKED: statement})
            return target.read_bytes()

    def assert_mean_of(self, names):
        """Assert that the output is the base plus the mean of these sites, to the stated error."""
        weights = [self.roster.weight_of(name) for name in names]
        error = len(names) * self.roster.range / 2**31 * self.roster.total_weight / sum(weights)
        for key, got in output_tensors(self.bucket).items():
            deltas = np.array([self.deltas[name][key] for name in names], np.float64)
            want = self.base[key] + np.average(deltas, 0, weights)
            np.testing.assert_allclose(got, want, rtol=2**-24, atol=error)
        assert output_tensors(self.bucket).keys() == self.base.keys()


class Killed(Exception):
    """The coordinator's process has died."""


class Mortal:
    """A bucket whose process dies at a point. Request n has point 2n before it, and 2n + 1 after."""

    def __init__(self, bucket, point=None):
        self._bucket, self._point = bucket, point
        self.requests = []

    def __getattr__(self, name):
        found = getattr(self._bucket, name)
        is_request = callable(found) and not name.startswith(("presign", "signing"))
        return partial(self._request, name) if is_request else found

    def _request(self, name, *arguments):
        before = 2 * len(self.requests)
        self.requests.append((name, arguments[0]))
        if self._point is not None and before >= self._point:
            raise Killed
        result = getattr(self._bucket, name)(*arguments)
        if before + 1 == self._point:
            raise Killed
        return result


class Coordinator:
    """One process that runs a round. Its clock moves only when it waits and no site can act."""

    def __init__(self, bucket, spec, clock=None, **options):
        self.clock = clock or Clock()
        self.round = make_round(bucket, spec=spec, clock=self.clock, **options)
        self.platform = InlinePlatform(bucket.origin)

    def poll(self, intent=Intent.RUN):
        """Reconcile until the round waits or ends, and return the last step."""
        return asyncio.run(self._poll(intent))

    async def _poll(self, intent):
        driver = RoundDriver(self.round, self.platform, pauses=NO_PAUSES)
        try:
            for _ in range(200):
                step, _ = await driver.step(intent)
                if step.finished or (step.delay and step.phase == "Collecting"):
                    return step
                await driver.wait(step.delay)
        finally:
            await driver.stop()
        raise AssertionError("the round neither waits nor ends")

    def run(self, sites, until=None):
        """Return the last step: that of the end, or the first in which ``until`` is open."""
        for _ in range(50):
            step = self.poll()
            if step.finished or (until and f"({until})" in step.message):
                return step
            if not sites.act():
                self.clock.now = step.until
        raise AssertionError("the round does not end")
