"""Build the spec of a simulated series, and let a seed choose its features."""

from copy import copy
from functools import cache
from string import ascii_lowercase

import yaml
from simulation.ledger import POINTER, model_key
from support.secure_kit import SERIES_ID, identity_of

from gradsharding._shared.secure.model_digest import model_digest
from gradsharding.api.series import parse_series
from gradsharding.api.series_template import SeriesTemplate

BUCKET = "federation"
UPDATES_BUCKET = "inbox"
"""For a series whose updates have their own bucket."""
DEADLINE_SECONDS = 12
LONG_DEADLINE_SECONDS = 60
"""For the real loops, whose sites back off for longer than the short deadline."""
MAX_EXAMPLES = 10_000
MOMENTUM = {"method": "FedAvgM", "serverLearningRate": 1.0, "serverMomentum": 0.5}
ADAM = {"method": "FedAdam", "serverLearningRate": 1.0, "beta1": 0.5, "beta2": 0.75, "tau": 1.0}
POLICIES = (
    {"onRoundFailure": "Stop", "retries": None},
    {"onRoundFailure": "Retry", "retries": 2},
    {"onRoundFailure": "Skip", "retries": None},
)


def members(names, evaluators=""):
    trainers = [{"name": name} for name in names]
    return trainers + [{"name": name, "role": "Evaluator"} for name in evaluators]


def weight_of(name):
    return 10 + ascii_lowercase.index(name)


def secure(names):
    """Return the fields of a series with secure aggregation. It needs the real loops."""
    roster = [
        {"name": name, "publicKey": identity_of(name).public_key, "weight": weight_of(name)}
        for name in names
    ]
    digest = model_digest({}, [("bias", "F32", [8])])
    terms = {"id": SERIES_ID, "range": 8, "modelDigest": digest}
    return {"members": roster, "secureAggregation": terms}


@cache
def init_policy():
    """Return the fields by which ``init`` decides what trouble does to a series with members."""
    template = SeriesTemplate(
        bucket=BUCKET,
        prefix="series",
        rounds=1,
        deadline_seconds=60,
        method="FedAvg",
        members=("a", "b"),
        name="series",
        min_clients=2,
        endpoint="http://store.test:9000",
        region="us-east-1",
        model_name="model.safetensors",
    )
    spec = yaml.safe_load(template.render())["spec"]
    return {name: value for name, value in spec.items() if name.startswith("on")}


def evaluator_names(spec):
    return [row["name"] for row in spec.get("members", ()) if row.get("role") == "Evaluator"]


def trainer_names(spec):
    return [name for name in member_names(spec) if name not in evaluator_names(spec)]


def scorer_names(spec):
    return evaluator_names(spec) or member_names(spec)


def member_names(spec):
    """Without a list of members, the sites a and b take part."""
    return [member["name"] for member in spec.get("members", members("ab"))]


def edited(spec, changes):
    """Return a changed copy of a spec. None removes a field."""
    return {name: value for name, value in (spec | changes).items() if value is not None}


def series_spec(
    aggregation=None,
    min_count=1,
    deadline_seconds=DEADLINE_SECONDS,
    updates_bucket=BUCKET,
    **fields,
):
    updates = {
        "bucket": updates_bucket,
        "prefix": "{round}/updates/",
        "minCount": min_count,
        "deadlineSeconds": deadline_seconds,
        "maxNumExamples": MAX_EXAMPLES,
    }
    if "members" not in fields:
        updates["maxCount"] = 2
    if "secureAggregation" in fields:  # the roster has the weights
        del updates["maxNumExamples"]
    output = {"bucket": BUCKET, "key": model_key("{round}")}
    if aggregation:
        output["statePrefix"] = "{round}/state/"
    spec = {
        "rounds": 3,
        "onSilentMembers": "Fail",
        "initialModel": {"key": model_key(0)},
        "pointer": {"bucket": BUCKET, "key": POINTER},
        "template": {
            "store": {"endpoint": "http://store.test:9000"},
            "updates": updates,
            "aggregation": aggregation or {},
            "output": output,
            "function": {"memoryMiB": 128, "shards": 1},
        },
    }
    return edited(spec, fields)


def unattended_spec(**fields):
    """Return a series with the policy of ``init``, which needs both of its members."""
    defaults = {"members": members("ab"), "min_count": 2, "deadline_seconds": LONG_DEADLINE_SECONDS}
    return series_spec(**defaults | init_policy() | fields)


def parse(spec):
    kind = {"apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationSeries"}
    return parse_series(kind | {"metadata": {"name": "simulated"}, "spec": spec})


def random_best(random):
    goals = [
        {"metric": "loss", "mode": "Min"},
        {"metric": "accuracy", "mode": "Max"},
        {"metric": "accuracy", "mode": "Min"},
    ]
    (goal,) = random.choices(goals, [4, 4, 1])
    return edited(goal, {"patience": random.choice([None, None, 1, 2, 3])})


def with_kept_updates(retention, random):
    """Sometimes add ``updates``. It draws from a copy, so that seeds keep their other choices."""
    choices = copy(random)
    if choices.random() < 0.5:
        return retention
    return (retention or {}) | {"updates": choices.choice([1, 1, 2])}


def random_spec(random, overrides):
    def sometimes(probability, value):
        return value if random.random() < probability else None

    fields = {
        "rounds": random.randint(3, 6),
        "compression": sometimes(0.2, random.choice(["Int8", "Int4"])),
        "best": sometimes(0.6, random_best(random)),
        "retention": sometimes(0.6, {"rounds": 2}),
        "trainerSettings": sometimes(0.3, {"epochs": 1}),
        "history": sometimes(0.3, random.randint(0, 1)),
        **random.choice(POLICIES),
    }
    # A draw of its own would change what every seed does.
    if fields["compression"] and fields["rounds"] % 2:
        fields["compression"] = "Int1"
    if "members" in overrides or random.random() < 0.4:
        late = {"maxStaleness": random.randint(1, 2), "exponent": random.randint(0, 1)}
        fields["members"] = members("ab")
        fields["lateUpdates"] = sometimes(0.4, late)
        fields["evaluation"] = sometimes(0.4, {"deadlineSeconds": 8})
    aggregation = random.choice([None, None, MOMENTUM, ADAM])
    fields["min_count"] = random.choice([1, 1, 2])
    for name, value in overrides.items():
        fields[name] = value(random) if callable(value) else value
    fields["retention"] = with_kept_updates(fields["retention"], random)
    return series_spec(aggregation, **fields)
