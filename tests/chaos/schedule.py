"""Derive the faults of a run from its seed. No I/O."""

import random
from dataclasses import dataclass
from enum import IntEnum

OPERATOR = "operator"
FUNCTION = "function"
MINIO = "MinIO"
API_SERVER = "API server"
NODE = "node"
SERIES = "series"
KEYS = "keys"
SITES = "sites"

KILL = "kill"
PAUSE = "pause"
FREEZE = "freeze"
LOSE = "lose"
DRAIN = "drain"
RESTORE = "restore"
ROTATE = "rotate"
CUT = "cut off"
FILL = "fill"
NEARLY_FILL = "nearly fill"


@dataclass(frozen=True)
class Kind:
    """A kind of fault. ``weight`` is its relative frequency: those with a slow recovery are rarer."""

    target: str
    action: str
    weight: int
    title: str


KINDS = (
    Kind(OPERATOR, KILL, 5, "Operator killed"),
    Kind(OPERATOR, PAUSE, 8, "Operator paused"),
    Kind(FUNCTION, KILL, 10, "Function killed"),
    Kind(FUNCTION, PAUSE, 9, "Function paused"),
    Kind(MINIO, KILL, 4, "MinIO killed"),
    Kind(MINIO, PAUSE, 8, "MinIO paused"),
    Kind(API_SERVER, KILL, 1, "API server killed"),
    Kind(API_SERVER, PAUSE, 7, "API server paused"),
    Kind(NODE, FREEZE, 4, "Node frozen briefly"),
    Kind(NODE, LOSE, 1, "Node frozen until NotReady"),
    Kind(NODE, DRAIN, 1, "Node drained"),
    Kind(SERIES, RESTORE, 1, "Series restored"),
    Kind(KEYS, ROTATE, 1, "Keys rotated"),
    Kind(OPERATOR, CUT, 2, "Operator cut off from the store"),
    Kind(FUNCTION, CUT, 2, "Functions cut off from the store"),
    Kind(SITES, CUT, 2, "Sites cut off from the store"),
    Kind(MINIO, FILL, 2, "Store full"),
    Kind(MINIO, NEARLY_FILL, 2, "Store nearly full"),
)

FUNCTION_TIMEOUT_SECONDS = 15
LONG_PAUSE_SECONDS = 18
"""Longer than an invocation, a Kubernetes API request and the wait for an ambiguous commit."""
LONG_PAUSE_SHARE = 0.08
LOST_SECONDS = 20
"""How long a node stays frozen once it is NotReady: longer than the operator's tolerations."""
OUTAGE_SECONDS = (5, 40)
"""The shortest and longest cut or full store. Retries hide the one, but not the other."""


class Stage(IntEnum):
    """The progress of a round, as visible in the store."""

    COLLECTING = 0
    DELIVERED = 1
    REDUCING = 2
    COMMITTING = 3
    COMMITTED = 4


@dataclass(frozen=True)
class Fault:
    """One planned fault.

    Attributes:
        round: The round in which it is injected.
        stage: The stage that triggers it.
        target: The component.
        action: What happens to it.
        delay: Seconds from the trigger to the signal.
        seconds: The length of a pause, a freeze or an outage; otherwise 0.
        choice: Selects one of the component's processes or nodes, modulo their number.
    """

    round: int
    stage: Stage
    target: str
    action: str
    delay: float
    seconds: float
    choice: int

    def __str__(self):
        length = f" for {self.seconds:g} s" if self.seconds else ""
        return f"round {self.round}, {self.stage.name.lower()}: {self.action} {self.target}{length}"


def schedule(seed, rounds, faults_per_round):
    """Return the faults in trigger order. Kinds are drawn from a shuffled deck, so all occur."""
    generator = random.Random(seed)
    deck = []
    faults = []
    for _ in range(round(rounds * faults_per_round)):
        if not deck:
            deck = [kind for kind in KINDS for _ in range(kind.weight)]
            generator.shuffle(deck)
        faults.append(_draw_fault(generator, deck.pop(), rounds))
    return sorted(faults, key=lambda fault: (fault.round, fault.stage))


def _draw_fault(generator, kind, rounds):
    # These may outlast their round, and need a running series until they are complete.
    last_round = rounds - 1 if kind.target in (NODE, KEYS) else rounds
    return Fault(
        round=generator.randint(1, last_round),
        stage=_draw_stage(generator, kind),
        target=kind.target,
        action=kind.action,
        delay=round(generator.uniform(0, 0.3), 2),
        seconds=_draw_seconds(generator, kind.action),
        choice=generator.randrange(60),
    )


def _draw_stage(generator, kind):
    if kind.target == FUNCTION:
        # A cut needs no running function, and must be in place before the last request.
        return Stage.DELIVERED if kind.action == CUT else Stage.REDUCING
    if kind.target == SERIES:
        return Stage.COLLECTING
    return generator.choice([stage for stage in Stage if stage < Stage.COMMITTED])


def _draw_seconds(generator, action):
    if action == LOSE:
        return LOST_SECONDS
    if action in (CUT, FILL, NEARLY_FILL):
        return generator.randint(*OUTAGE_SECONDS)
    if action not in (PAUSE, FREEZE):
        return 0
    if generator.random() < LONG_PAUSE_SHARE:
        return LONG_PAUSE_SECONDS
    return round(generator.uniform(1, 4), 1)
