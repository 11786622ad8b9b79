"""Valid and invalid rounds for every rule, shared by the parser tests and the API server tests."""

import base64
import copy
from typing import Any, NamedTuple

API_VERSION = "gradsharding.dev/v1alpha1"

MINIMAL = {
    "apiVersion": API_VERSION,
    "kind": "AggregationRound",
    "metadata": {"name": "digits-7"},
    "spec": {
        "updates": {"bucket": "federation", "prefix": "digits/7/updates/", "minCount": 8},
        "output": {"bucket": "federation", "key": "digits/7/model.safetensors"},
    },
}

DEFAULTS = {
    "store": {"region": "us-east-1"},
    "updates": {"deadlineSeconds": 600, "maxNumExamples": 2**53, "content": "Weights"},
    "aggregation": {
        "method": "FedAvg",
        "weighting": "NumExamples",
        "invalidUpdatePolicy": "Exclude",
    },
    "function": {
        "platform": "Knative",
        "memoryMiB": 256,
        "timeoutSeconds": 300,
        "backoffLimit": 3,
    },
    "suspend": False,
}
"""The defaults that the parser and the API server must both add to MINIMAL's spec."""

ABSENT = object()
MISSING = "equired"
"""Matches both the parser's "is required" and the API server's "Required value"."""


def manifest(changes: dict[str, Any], base: dict[str, Any] = MINIMAL) -> dict[str, Any]:
    """Copy the base, setting each dotted path to its value or removing it (ABSENT)."""
    document: dict[str, Any] = copy.deepcopy(base)
    for path, value in changes.items():
        *parents, name = path.split(".")
        section = document
        for parent in parents:
            section = section.setdefault(parent, {})
        if value is ABSENT:
            del section[name]
        else:
            section[name] = copy.deepcopy(value)
    return document


def without(changes: dict[str, Any], path: str) -> dict[str, Any]:
    return {other: value for other, value in changes.items() if other != path}


class Good(NamedTuple):
    id: str
    changes: dict[str, Any]


class Bad(NamedTuple):
    """An invalid resource. Both validators must name ``field`` and include ``keyword``.

    ``keyword`` distinguishes our rules on one field. It is empty for built-in schema checks.
    """

    id: str
    changes: dict[str, Any]
    field: str
    keyword: str = ""
    hidden: str = ""
    """Text that the parser's message must not reveal."""


KEY, PREFIX, ENDPOINT = "spec.output.key", "spec.updates.prefix", "spec.store.endpoint"
LAMBDA = {"spec.function.platform": "Lambda", "spec.function.lambda": {"functionName": "reducer"}}
MODEL = "spec.updates.model.key"
FUNCTION_NAME = "spec.function.lambda.functionName"
ARN = "arn:aws:lambda:eu-central-1:123456789012:function:reducer"

INTEGERS = {
    "spec.updates.minCount": (1, 10_000),
    "spec.updates.maxCount": (8, 10_000),
    "spec.updates.deadlineSeconds": (1, 31_536_000),
    "spec.updates.maxNumExamples": (1, 2**53),
    "spec.function.memoryMiB": (96, 10_240),
    "spec.function.timeoutSeconds": (10, 900),
    "spec.function.backoffLimit": (0, 20),
    "spec.function.maxConcurrency": (1, 1000),
    "spec.function.shards": (1, 10_000),
    "spec.activeDeadlineSeconds": (1, 31_536_000),
    "spec.ttlSecondsAfterFinished": (0, 31_536_000),
}
CHOICES = {
    "spec.aggregation.weighting": ["NumExamples", "Uniform", "Explicit"],
    "spec.aggregation.invalidUpdatePolicy": ["Exclude", "Fail"],
    "spec.updates.content": ["Weights", "Deltas"],
    "spec.updates.selection": ["KeyOrder", "Rotating"],
    "spec.updates.metrics": ["Auto", "Always", "Never"],
}
SERVER_METHODS = ["FedAvgM", "FedAdagrad", "FedAdam", "FedYogi"]
CHOOSING_METHODS = ["Krum", "MultiKrum", "Bulyan"]
METHODS = ["FedAvg", "FedMedian", "FedTrimmedAvg", *CHOOSING_METHODS, *SERVER_METHODS, "ModularSum"]
"""The built-in methods."""
NEED_BASE = "Custom, FedAdagrad, FedAdam, FedAvgM or FedYogi"
KEEP_STATE = "FedAdagrad, FedAdam, FedAvgM or FedYogi, or Custom that needs state"
EXPLICIT = {"weighting": "Explicit", "weights": {"hospital-7": 3, "site/b": 2**53}}
TRIMMED = {"method": "FedTrimmedAvg", "weighting": "Uniform"}
BUCKETS = ("spec.updates.bucket", "spec.output.bucket")
REGIONS = ("spec.store.region", "spec.function.lambda.region")
SECRETS = ("spec.store.credentialsSecretName", "spec.store.caSecretName")
REQUIRED = (
    "spec.updates",
    "spec.updates.bucket",
    "spec.updates.prefix",
    "spec.updates.minCount",
    "spec.output",
    "spec.output.bucket",
    "spec.output.key",
)
SECTIONS = ("spec.store", "spec.updates", "spec.aggregation", "spec.output", "spec.function")


def key(text: str) -> dict[str, Any]:
    return {KEY: text}


def prefix(text: str) -> dict[str, Any]:
    return {PREFIX: text}


def krum(
    method: str = "Krum", minimum: int = 11, maximum: int | None = 20, **own: Any
) -> dict[str, Any]:
    """A method that compares each pair of updates."""
    weighting = {"weighting": "Uniform"} if method == "Bulyan" else {}
    counts = {"spec.updates.minCount": minimum}
    return {
        "spec.aggregation": {"method": method} | weighting | own,
        **counts,
        "spec.updates.maxCount": maximum,
    }


CLIPPING = {"clipping": {"maxNorm": 1.5}}


def clipped(max_norm: Any = 1.5) -> dict[str, Any]:
    """Clipping of whole models."""
    return {
        "spec.aggregation": {
            "base": {"key": "digits/6/model.safetensors"},
            "clipping": {"maxNorm": max_norm},
        }
    }


def split(**output: Any) -> dict[str, Any]:
    """An output of several files."""
    return {
        "spec.output": {
            "bucket": "models",
            "key": "digits/7/model.safetensors.index.json",
            "split": "AsUpdates",
        }
        | output
    }


def noisy(method: str = "FedAvg", **own: Any) -> dict[str, Any]:
    """Clipping and noise: differential privacy."""
    return {
        "spec.aggregation": clipped()["spec.aggregation"]
        | {"weighting": "Uniform", "noise": {"multiplier": 1.1, "secretName": "noise"}}
        | own
        | {"method": method}
    }


def server_only() -> dict[str, Any]:
    """The output field that a server optimizer requires."""
    return {"spec.output.statePrefix": "digits/7/state/"}


def server(method: str = "FedAdam", **aggregation: Any) -> dict[str, Any]:
    """A server optimizer with its required fields."""
    base = {"base": {"key": "digits/6/model.safetensors"}}
    return {
        "spec.aggregation": {"method": method} | base | aggregation,
        "spec.output.statePrefix": "digits/7/state/",
    }


BASE = {"base": {"key": "digits/6/model.safetensors"}}
PATCH, RESIDUAL = "spec.output.patch", "digits/7/state/residual.safetensors"
SUM = {"method": "ModularSum", "weighting": "Uniform", "invalidUpdatePolicy": "Fail"}


def deltas(**aggregation: Any) -> dict[str, Any]:
    """A round that adds deltas to a base, with counts that every method accepts."""
    return {
        "spec.aggregation": BASE | aggregation,
        "spec.updates.content": "Deltas",
        "spec.updates.maxCount": 10,
    }


def patched(encoding: Any = "Int8", **aggregation: Any) -> dict[str, Any]:
    """A round that writes a patch."""
    return deltas(**aggregation) | server_only() | {PATCH: encoding}


MEMBERS, ENTRY = "spec.members", "spec.members[0]"


def members(*names: Any) -> dict[str, Any]:
    return {MEMBERS: [{"name": name} for name in names]}


def many_members(count: int) -> dict[str, Any]:
    """Members with the longest names, which cost the API server the most."""
    return members(*(f"site-{number:058}" for number in range(count)))


MEMBERS_ACCEPTED = [
    Good("members-fewer-than-min-count", members("north", "South_2", "007", "no")),
    Good("members-empty", members()),
    Good("members-1024", many_members(1024)),
]
MEMBERS_REJECTED = [
    Bad("members-1025", many_members(1025), MEMBERS),
    Bad("members-text", {MEMBERS: "north,south"}, MEMBERS),
    Bad("member-text", {MEMBERS: ["north"]}, ENTRY),
    Bad("member-unnamed", {MEMBERS: [{}]}, f"{ENTRY}.name", MISSING),
    Bad("member-unknown-field", {MEMBERS: [{"name": "a", "url": "b"}]}, f"{ENTRY}.url"),
    Bad("member-twice", members("north", "north"), "spec.members[1]"),
    Bad("member-like-a-piece", members("site-1-of-3"), f"{ENTRY}.name", "checkpoint"),
    *(Bad(f"member-{name}", members(name), f"{ENTRY}.name") for name in (False, 7, "n" * 64)),
    *(
        Bad(f"member-{name!a}", members(name), f"{ENTRY}.name", "1 to 63 letters")
        for name in ("", "..", "a/b", "a.npy", "a b", "-a", "a\n", "zürich")
    ),
]

LATE = "spec.lateUpdates"
EARLIER = {"round": 6, "prefix": "digits/6/updates/", "outputKey": "digits/6/model.safetensors"}


def late(*rounds: dict[str, Any], **window: Any) -> dict[str, Any]:
    """Round 7, which also reads the updates of ``rounds``."""
    return members("north") | {
        "spec.aggregation": BASE,
        "spec.updates.content": "Deltas",
        LATE: {"round": 7, **({"rounds": list(rounds)} if rounds else {}), **window},
    }


def earlier_rounds(count: int) -> list[dict[str, Any]]:
    """Rounds with the longest prefixes, which cost the API server the most."""
    return [EARLIER | {"round": n, "prefix": f"{n:0899}/"} for n in range(count)]


LATE_REJECTED = [
    Bad("late-without-members", without(late(), MEMBERS), LATE, "requires spec.members"),
    Bad("late-without-base", late() | {"spec.aggregation": {}}, LATE, "aggregation.base"),
    Bad(
        "late-median",
        late() | {"spec.aggregation": BASE | {"method": "FedMedian", "weighting": "Uniform"}},
        LATE,
        "applies only to",
    ),
    Bad("late-own-number", late(EARLIER | {"round": 7}), f"{LATE}.rounds", "lower numbers"),
    Bad(
        "late-own-prefix",
        late(EARLIER | {"prefix": "digits/7/updates/"}),
        f"{LATE}.rounds",
        "other prefixes",
    ),
    Bad("late-round-twice", late(EARLIER, EARLIER), f"{LATE}.rounds[1]"),
    Bad("late-33-rounds", late(*earlier_rounds(33), round=99), f"{LATE}.rounds"),
    Bad("late-exponent", late(exponent=-0.5), f"{LATE}.exponent"),
    *(
        Bad(f"late-{name}-{i}", late(EARLIER | {name: text}), f"{LATE}.rounds[0].{name}", keyword)
        for name, end in (("prefix", "a/"), ("outputKey", "a.safetensors"))
        for i, (text, keyword) in enumerate(
            [
                ("a", "must end with"),
                (f"/{end}", "must not start"),
                (f"a//{end}", "'//'"),
                (f"../{end}", "path segment"),
                (f"\t{end}", "control"),
                ("é" * 450 + end, "900 bytes"),
            ]
        )
    ),
]

CUSTOM = "spec.aggregation.custom"
FUNCTION = {"file": "fednova.py", "function": "fednova", "sha256": "0a" * 32}
NEEDS = ["shares", "sites", "metrics", "base", "round", "state", "gram"]
PARAMETERS = {"rate": 0.5, "tiny": 1e-9, "whole": 2.0, "steps": -3, "mode": "007", "on": False}


def custom(**function: Any) -> dict[str, Any]:
    """A round of the user's own function."""
    return {
        "spec.aggregation": BASE | {"method": "Custom", "custom": FUNCTION | function},
        "spec.updates.maxCount": 256,
    }


def many_parameters(count: int) -> dict[str, str]:
    return {f"p{number:062}": "ü" * 1000 for number in range(count)}


STATEFUL = custom(needs=["state"]) | server_only()
CUSTOM_ACCEPTED = [
    Good("custom", custom()),
    Good("custom-needs-everything", custom(needs=NEEDS, round=2_000_000) | server_only()),
    Good("custom-needs-in-any-order", custom(needs=["round", "gram", "gram"], round=0)),
    Good("custom-empty", custom(needs=[], parameters={})),
    Good("custom-null-is-unset", custom(needs=None, round=None, parameters={"rate": None})),
    Good("custom-parameters", custom(parameters=PARAMETERS)),
    Good("custom-most-parameters", custom(parameters=many_parameters(32))),
    Good("custom-longest-names", custom(file="_a-1." * 20 + ".py", function="f" * 63)),
    Good("custom-with-state", STATEFUL | {"spec.aggregation.state": {"prefix": "digits/6/state/"}}),
    Good("custom-patch", patched(method="Custom", custom=FUNCTION)),
    Good("custom-patch-named-like-state", patched(method="Custom", custom=FUNCTION) | key("digits/7/state/state0.safetensors")),
    Good("custom-without-metrics", custom(needs=["shares"]) | {"spec.updates.metrics": "Never"}),
    Good("custom-members", custom() | many_members(256) | {"spec.updates.maxCount": None}),
    Good("built-in-output-named-like-state", server() | key("digits/7/state/state0.safetensors")),
]  # fmt: skip

CUSTOM_REJECTED = [
    Bad("custom-unset", custom() | {CUSTOM: None}, CUSTOM, "if and only if method is Custom"),
    Bad("custom-of-the-mean", {CUSTOM: FUNCTION}, CUSTOM, "if and only if method is Custom"),
    *(
        Bad(f"custom-without-{name}", custom(**{name: None}), f"{CUSTOM}.{name}", MISSING)
        for name in FUNCTION
    ),
    *(
        Bad(f"custom-{name}={value!a:.20}", custom(**{name: value}), f"{CUSTOM}.{name}", keyword)
        for name, keyword, values in (
            ("file", "without its folder", ("../a.py", "a/b.py", ".a.py", "a.pyc", "a.py\n", "")),
            ("file", "", ("a" * 101 + ".py",)),
            ("function", "Python name", ("1st", "a.b", "ü", "")),
            ("function", "", ("f" * 64,)),
            ("sha256", "64 hexadecimal", ("0a", "0A" * 32)),
            ("needs", "", ("shares", ["shares"] * 8)),
            ("parameters", "", ([1], many_parameters(33))),
            ("source", "", ("def f(deltas): ...",)),
        )
        for value in values
    ),
    *(
        Bad(
            f"custom-parameter={value!a:.20}",
            custom(parameters={"rate": value}),
            f"{CUSTOM}.parameters.rate",
        )
        for value in ([], [0.9, 0.99], {}, {"first": 1}, "a" * 1001)
    ),
    Bad("custom-round-unset", custom(needs=["round"]), f"{CUSTOM}.round", "needs has round"),
    Bad("custom-round-not-needed", custom(round=7), f"{CUSTOM}.round", "needs has round"),
    *(
        Bad(f"custom-round={value}", custom(needs=["round"], round=value), f"{CUSTOM}.round")
        for value in (-1, 2_000_001)
    ),
    Bad(
        "custom-metrics-discarded",
        custom(needs=["metrics"]) | {"spec.updates.metrics": "Never"},
        "spec.updates.metrics",
        "needs has metrics",
    ),
    Bad(
        "custom-without-base",
        custom() | {"spec.aggregation.base": None},
        "spec.aggregation.base",
        f"required for {NEED_BASE}",
    ),
    Bad(
        "custom-without-state-prefix",
        custom(needs=["state"]),
        "spec.output.statePrefix",
        KEEP_STATE,
    ),
    Bad(
        "custom-state-prefix-not-needed",
        custom(needs=["gram"]) | server_only(),
        "spec.output.statePrefix",
        KEEP_STATE,
    ),
    Bad(
        "custom-state-not-needed",
        custom() | {"spec.aggregation.state": {"prefix": "state/"}},
        "spec.aggregation.state",
        KEEP_STATE,
    ),
    Bad(
        "custom-output-is-state",
        STATEFUL | key("digits/7/state/state1.safetensors"),
        KEY,
        "state files",
    ),
    Bad(
        "custom-base-is-state",
        STATEFUL | {"spec.aggregation.base.key": "digits/7/state/state0.safetensors"},
        "spec.aggregation.base.key",
        "state files",
    ),
    Bad(
        "custom-clipped",
        custom() | {"spec.aggregation.clipping": {"maxNorm": 1}},
        "spec.aggregation.clipping",
        "applies only to",
    ),
    Bad(
        "custom-noisy",
        custom() | {"spec.aggregation.noise": {"multiplier": 1}},
        "spec.aggregation.noise",
        "requires clipping",
    ),
    Bad(
        "custom-late",
        late() | {"spec.aggregation": custom()["spec.aggregation"]},
        LATE,
        "applies only to",
    ),
    *(
        Bad(
            f"custom-of-{count}",
            custom() | {"spec.updates.maxCount": count},
            "spec.updates.maxCount",
            "256",
        )
        for count in (None, 257)
    ),
]

SECURE = "spec.secureAggregation"


def keyed(count: int, **first: Any) -> list[dict[str, Any]]:
    """Return members with distinct public keys. ``first`` replaces fields of the first."""
    keys = (base64.b64encode(bytes([i]) * 32).decode() for i in range(count))
    rows = [{"name": f"site-{i}", "publicKey": f"ed25519:{key}"} for i, key in enumerate(keys)]
    return [rows[0] | first, *rows[1:]]


def secure(**settings: Any) -> dict[str, Any]:
    return (
        deltas(**BASE, weighting="Uniform")
        | members("site-0")
        | {"spec.updates.maxCount": None}
        | {SECURE: {"id": "3f2a", "round": 7, "members": keyed(4)} | settings}
    )


def secure_rejected(
    valid: dict[str, Any], aggregation: str, roster: str, listing: Any
) -> list[Bad]:
    """Return the cases that a round and a series share. ``listing`` sets the roster's members."""
    twin, noise = keyed(2)[1]["publicKey"], {"multiplier": 1}
    aggregations = [
        ("clipping", CLIPPING),
        ("noise", CLIPPING | {"noise": noise, "weighting": "Uniform"}),
        ("weights", EXPLICIT),
        ("maxWeightShare", {"maxWeightShare": 0.5, "weighting": "NumExamples"}),
        ("invalidUpdatePolicy", {"invalidUpdatePolicy": "Fail"}),
        *(("method", {"method": one}) for one in ("FedMedian", "FedTrimmedAvg", "ModularSum")),
        *(("method", {"method": one}) for one in CHOOSING_METHODS),
        ("method", {"method": "Custom", "custom": FUNCTION}),
    ]
    settings = [
        ("id", "../up", "letters"),
        ("id", None, MISSING),
        ("threshold", 2, ""),
        ("threshold", 5, "at most their number"),
        ("range", 0, "from 1e-06"),
        ("range", 1e10, "from 1e-06"),
    ]
    return [
        *(
            Bad(
                f"secure-{fields.get('method', name)}",
                valid | {f"{aggregation}.{key}": value for key, value in fields.items()},
                f"{aggregation}.{name}",
                "with secureAggregation",
            )
            for name, fields in aggregations
        ),
        *(
            Bad(f"secure-{key}-{value}", valid | {f"{SECURE}.{key}": value}, f"{SECURE}.{key}", word)
            for key, value, word in settings
        ),
        Bad("secure-short-digest", valid | {f"{SECURE}.modelDigest": "0a"}, f"{SECURE}.modelDigest", "64 hexadecimal"),
        Bad("secure-upper-digest", valid | {f"{SECURE}.modelDigest": "0A" * 32}, f"{SECURE}.modelDigest", "lower case"),
        Bad("secure-half", valid | listing(keyed(6)) | {f"{SECURE}.threshold": 3}, f"{SECURE}.threshold", "more than half"),
        Bad("secure-two", valid | listing(keyed(2)), roster, "3 to 100"),
        Bad("secure-101", valid | listing(keyed(101)), roster),
        Bad("secure-same-key", valid | listing(keyed(100, publicKey=twin)), roster, "distinct"),
        Bad("secure-no-key", valid | listing(keyed(3, publicKey=None)), roster),
        Bad("secure-bad-key", valid | listing(keyed(3, publicKey=twin[:-2] + "F=")), f"{roster}[0].publicKey", "keygen"),
        Bad("secure-no-weight", valid | listing(keyed(3, weight=0)), f"{roster}[0].weight"),
    ]  # fmt: skip


SECURE_REJECTED = [
    *secure_rejected(secure(), "spec.aggregation", f"{SECURE}.members", lambda rows: {f"{SECURE}.members": rows}),
    Bad("secure-by-examples", secure() | {"spec.aggregation.weighting": "NumExamples"}, "spec.aggregation.weighting", "roster"),
    Bad("secure-without-members", without(secure(), MEMBERS), SECURE, "requires spec.members"),
    Bad("secure-patch", secure() | {"spec.output.patch": "Int8"}, "spec.output.patch", "with secureAggregation"),
    Bad("secure-split", secure() | {"spec.output.split": "AsUpdates"}, "spec.output.split", "with secureAggregation"),
    Bad("secure-late", secure() | {LATE: {"round": 7}}, LATE, "with secureAggregation"),
    Bad("key-outside-roster", {MEMBERS: keyed(3)}, MEMBERS),
]  # fmt: skip

ACCEPTED = [
    *CUSTOM_ACCEPTED,
    Good("secure", secure()),
    Good("secure-pinned-model", secure(modelDigest="0a" * 32)),
    Good("secure-largest", secure(members=keyed(100, weight=2**31 - 1), threshold=51, range=0.5)),
    Good("late-first-round", late()),
    Good("late", late(EARLIER, exponent=0.5)),
    Good("late-32-rounds", late(*earlier_rounds(32), round=99, exponent=4)),
    *MEMBERS_ACCEPTED,
    Good("members-compared", krum(maximum=None) | many_members(256)),
    Good("minimal", {}),
    *(
        Good(f"deltas-on-a-base-{name}", deltas(method=name, weighting="Uniform"))
        for name in ("FedAvg", "FedMedian", "FedTrimmedAvg", *CHOOSING_METHODS)
    ),
    Good("clipped-deltas-on-a-base", deltas(**CLIPPING)),
    *(
        Good(f"patch-{name}", patched("Int4", method=name, weighting="Uniform"))
        for name in METHODS
        if name != "ModularSum"
    ),
    Good("int1", patched("Int1")),
    Good("int1-median", patched("Int1", method="FedMedian", weighting="Uniform")),
    Good("int1-custom", patched("Int1", method="Custom", custom=FUNCTION | {"needs": ["state"]})),
    Good("patch-with-residual", patched(state={"prefix": "digits/6/state/"})),
    Good("output-named-residual", server() | key(RESIDUAL)),
    Good(
        "null-is-unset",
        {"spec.store": None, "spec.updates.maxCount": None, "spec.function.lambda": None},
    ),
    Good("whole-number-with-point", {"spec.updates.minCount": 8.0}),
    Good("bucket-in-the-host", {"spec.store.addressingStyle": "VirtualHost"}),
    Good("bucket-in-the-path", {"spec.store.addressingStyle": "Path"}),
    Good("public-endpoint", {"spec.store.publicEndpoint": "https://minio.example:9000"}),
    Good("empty-sections", {"spec.store": {}, "spec.aggregation": {}, "spec.function": {}}),
    Good("longest-name", {"metadata.name": "a" * 52}),
    Good("digit-name", {"metadata.name": "7"}),
    Good("suspended", {"spec.suspend": True}),
    Good("lambda", LAMBDA),
    Good(
        "lambda-arn",
        LAMBDA | {FUNCTION_NAME: f"{ARN}:$LATEST", "spec.function.lambda.region": "eu-central-1"},
    ),
    Good("lambda-alias", LAMBDA | {FUNCTION_NAME: "reducer_2:prod-1"}),
    Good("lambda-least-memory", LAMBDA | {"spec.function.memoryMiB": 128}),
    Good("max-is-min", {"spec.updates.minCount": 8, "spec.updates.maxCount": 8}),
    Good("longest-bucket", {"spec.output.bucket": "a" * 63}),
    Good("split", split(configFrom="models/base/")),
    Good("config", {"spec.output.configFrom": "models/base/"}),
    Good("dotted-bucket", {"spec.updates.bucket": "models.example-1.org"}),
    Good("shortest-bucket", {"spec.updates.bucket": "a1b"}),
    *(
        Good(f"nearly-reserved-bucket={text}", {path: text})
        for path in BUCKETS
        for text in (
            "xn-models",
            "my-xn--models",
            "sthreemodels",
            "models-s3",
            "s3alias",
            "models-mrap",
            "models-x-s3",
        )
    ),
    Good("key-at-the-root", key("m.safetensors")),
    Good("key-with-dots", key("a/..b/c..d/.e/m.safetensors")),
    Good("key-with-spaces", key("a b/ü?#%/m.safetensors")),
    Good("longest-key", key("k" * 888 + ".safetensors")),
    Good("longest-two-byte-key", key("ü" * 444 + ".safetensors")),
    Good("longest-prefix", prefix("p" * 899 + "/")),
    Good("key-beside-prefix", key("digits/7/updates.safetensors")),
    Good(
        "key-under-prefix-of-other-bucket",
        {"spec.output.bucket": "models", KEY: "digits/7/updates/m.safetensors"},
    ),
    Good(
        "prefix-under-key-of-other-bucket",
        {"spec.output.bucket": "models", PREFIX: "digits/7/model.safetensors/"},
    ),
    Good("prefix-beside-round", prefix("digits/7/model.safetensors.rounds/")),
    *(
        Good(f"endpoint-{i}", {ENDPOINT: text})
        for i, text in enumerate(
            (
                "http://minio.storage.svc.cluster.local:9000",
                "https://s3.example.org",
                "http://10.99.0.1:8333",
                "http://[fd00::1]:9000",
                "https://[::1]",
                "http://localhost:65535",
            )
        )
    ),
    *(
        Good(f"{path}={value}", {path: value})
        for path, bounds in INTEGERS.items()
        if path != "spec.updates.maxCount"
        for value in bounds
    ),
    Good("spec.updates.maxCount=10000", {"spec.updates.maxCount": 10_000}),
    *(
        Good(f"{path}={value}", {path: value})
        for path, values in CHOICES.items()
        for value in values
        if value != "Explicit"  # which needs weights
    ),
    *(
        Good(
            f"method={name}",
            {
                "spec.aggregation": {
                    "method": name,
                    "weighting": "Uniform",
                    "invalidUpdatePolicy": "Fail",
                }
            },
        )
        for name in METHODS
        if name not in [*SERVER_METHODS, *CHOOSING_METHODS]
    ),
    *(
        Good(f"{method}-of-{minimum}", krum(method, minimum, byzantine=2))
        for method, minimum in (("Krum", 7), ("MultiKrum", 7), ("Bulyan", 11))
    ),
    *(Good(f"{method}-of-nobody-wrong", krum(method, 3)) for method in CHOOSING_METHODS),
    Good("share-of-those-kept", krum("MultiKrum", 9, keep=4, maxWeightShare=0.25)),
    Good("keeps-all", krum("MultiKrum", 9, byzantine=3, keep=9)),
    Good("most-compared", krum("Krum", 256, 256, byzantine=126)),
    *(
        Good(f"beta={beta}", {"spec.aggregation": TRIMMED | {"beta": beta}})
        for beta in (0, 0.0, 0.1, 0.29, 0.4999)
    ),
    *(Good(f"method={name}", server(name)) for name in SERVER_METHODS),
    Good("weights", {"spec.aggregation": EXPLICIT}),
    Good(
        "many-weights",
        {"spec.aggregation": EXPLICIT | {"weights": {f"c/{i}": i + 1 for i in range(1000)}}},
    ),
    *(
        Good(f"maxWeightShare={share}", {"spec.aggregation": EXPLICIT | {"maxWeightShare": share}})
        for share in (0.0001, 0.5, 1, 1.0)
    ),
    *(
        Good(
            f"share={share}-of-{most}",
            {
                "spec.aggregation": {"maxWeightShare": share},
                "spec.updates.minCount": 1,
                "spec.updates.maxCount": most,
            },
        )
        for share, most in ((0.5, 2), (0.34, 3), (0.1, 10), (0.0001, 10_000), (1, 1), (0.04, 25))
    ),
    Good("clipped", clipped()),
    Good("clipped-deltas", {"spec.aggregation": CLIPPING, "spec.updates.content": "Deltas"}),
    *(
        Good(f"clipped-{name}", server(name, **CLIPPING) | {"spec.updates.content": content})
        for name in SERVER_METHODS
        for content in ("Weights", "Deltas")
    ),
    *(
        Good(f"clipped-{name}", krum(name, **clipped()["spec.aggregation"]))
        for name in ("Krum", "MultiKrum")
    ),
    *(Good(f"maxNorm={norm}", clipped(norm)) for norm in (0.000001, 1, 1.0, 1e12)),
    Good("noisy", noisy()),
    Good("noisy-adam", noisy("FedAdam") | server_only()),
    *(Good(f"noise={value}", noisy(noise={"multiplier": value})) for value in (0.001, 1, 1000)),
    Good("share-of-examples", {"spec.aggregation": {"maxWeightShare": 0.2}}),
    Good("tensors", {"spec.updates.tensors": {"include": ["layers.*"], "exclude": ["*.bias"]}}),
    Good("all-tensors-but", {"spec.updates.tensors": {"exclude": ["head.?"]}}),
    Good("buffers", server(buffers=["*.ema", "x" * 200])),
    Good("no-buffers", server(buffers=[])),
    Good("most-buffers", server(buffers=["a"] * 100)),
    Good("model", {MODEL: "digits/6/model.safetensors"}),
    Good(
        "model-in-another-bucket",
        {"spec.output.bucket": "models", MODEL: "digits/7/updates/m.safetensors"},
    ),
    Good("tensors-with-a-base", server() | {"spec.updates.tensors": {"exclude": ["head.*"]}}),
    Good("tensors-clipped", clipped() | {"spec.updates.tensors": {"exclude": ["head.*"]}}),
    Good("state", server(state={"prefix": "digits/6/state/"})),
    Good("deltas", server() | {"spec.updates.content": "Deltas"}),
    Good("nesterov", server("FedAvgM", serverMomentum=0.9, nesterov=True)),
    *(
        Good(f"serverLearningRate={rate}", server(serverLearningRate=rate))
        for rate in (0.001, 1, 1.0, 1_000_000)
    ),
    *(Good(f"beta1={beta}", server(beta1=beta)) for beta in (0, 0.0, 0.9, 0.9999)),
    *(
        Good(path, (LAMBDA if "lambda" in path else {}) | {path: "Region_One-1"})
        for path in REGIONS
    ),
    *(Good(path, {path: "store.keys-1"}) for path in SECRETS),
]

REJECTED = [
    *CUSTOM_REJECTED,
    *SECURE_REJECTED,
    *LATE_REJECTED,
    *MEMBERS_REJECTED,
    Bad(
        "members-with-max-count",
        members("north") | {"spec.updates.maxCount": 8},
        "spec.updates.maxCount",
        "with members",
    ),
    Bad("members-compared", krum(maximum=None) | many_members(257), MEMBERS, "256"),
    # Names and forms
    Bad("name-too-long", {"metadata.name": "a" * 53}, "metadata.name", "52"),
    Bad("name-with-dot", {"metadata.name": "a.b"}, "metadata.name", "52"),
    Bad("name-upper-case", {"metadata.name": "Digits"}, "metadata.name"),
    Bad("name-with-hyphen-at-end", {"metadata.name": "digits-"}, "metadata.name"),
    Bad(
        "addressing-style", {"spec.store.addressingStyle": "virtual"}, "spec.store.addressingStyle"
    ),
    Bad(
        "public-endpoint",
        {"spec.store.publicEndpoint": "minio.example:9000"},
        "spec.store.publicEndpoint",
        "http://minio.storage.svc:9000",
    ),
    Bad("no-spec", {"spec": ABSENT}, "spec"),
    Bad("null-spec", {"spec": None}, "spec"),
    *(Bad(f"no-{path}", {path: ABSENT}, path, MISSING) for path in REQUIRED),
    *(Bad(f"null-{path}", {path: None}, path) for path in REQUIRED),
    Bad("no-function-name", LAMBDA | {"spec.function.lambda": {}}, FUNCTION_NAME, MISSING),
    *(Bad(f"list-for-{path}", {path: []}, path) for path in SECTIONS),
    *(
        Bad(f"unknown-in-{path}", {f"{path}.colour": 1}, f"{path}.colour")
        for path in ("spec", *SECTIONS)
    ),
    Bad(
        "unknown-in-lambda", LAMBDA | {"spec.function.lambda.arn": ARN}, "spec.function.lambda.arn"
    ),
    Bad("typo", {"spec.updates.mincount": 8}, "spec.updates.mincount"),
    *(
        Bad(f"number-for-{path}", {path: 7}, path)
        for path in (KEY, PREFIX, ENDPOINT, *BUCKETS, *SECRETS)
    ),
    Bad("text-for-suspend", {"spec.suspend": "true"}, "spec.suspend"),
    # Integers
    *(Bad(f"{path}={low - 1}", {path: low - 1}, path) for path, (low, _) in INTEGERS.items()),
    *(Bad(f"{path}={high + 1}", {path: high + 1}, path) for path, (_, high) in INTEGERS.items()),
    *(Bad(f"{path}=text", {path: "8"}, path) for path in INTEGERS),
    *(Bad(f"{path}=half", {path: 12.5}, path) for path in INTEGERS),
    *(Bad(f"{path}=true", {path: True}, path) for path in INTEGERS),
    Bad("max-under-min", {"spec.updates.maxCount": 7}, "spec.updates.maxCount", "minCount"),
    # Words
    *(
        Bad(f"{path}=fedavg", {path: "fedavg"}, path)
        for path in (*CHOICES, "spec.function.platform")
    ),
    Bad("platform-local", {"spec.function.platform": "Local"}, "spec.function.platform"),
    # Platform
    Bad(
        "lambda-without-name",
        {"spec.function.platform": "Lambda"},
        "spec.function.lambda",
        "Lambda",
    ),
    Bad(
        "name-without-lambda",
        LAMBDA | {"spec.function.platform": "Knative"},
        "spec.function.lambda",
        "Lambda",
    ),
    Bad(
        "name-with-default-platform",
        {"spec.function.lambda": {"functionName": "f"}},
        "spec.function.lambda",
        "Lambda",
    ),
    Bad(
        "lambda-memory", LAMBDA | {"spec.function.memoryMiB": 127}, "spec.function.memoryMiB", "128"
    ),
    *(
        Bad(f"function-name-{text[:12]}", LAMBDA | {FUNCTION_NAME: text}, FUNCTION_NAME, "ARN")
        for text in ("", "a b", "a" * 65, "f:", "arn:aws:lambda:eu:1:function:f", "f:$OTHER", "f\n")
    ),
    # Store
    *(
        Bad(
            f"endpoint-{text[:28]}",
            {ENDPOINT: text},
            ENDPOINT,
            "minio.storage.svc:9000",
            hidden=hidden,
        )
        for text, hidden in (
            ("", ""),
            ("minio.test:9000", "minio.test"),
            ("ftp://minio", ""),
            ("http://", ""),
            ("http://minio/", ""),
            ("http://minio:9000/bucket", "bucket"),
            ("http://minio?X-Amz-Signature=abc", "abc"),
            ("http://minio#x", ""),
            ("http://user:password@minio", "password"),
            ("http://Minio", ""),
            ("HTTP://minio", ""),
            ("http://minio:", ""),
            ("http://minio:0", ""),
            ("http://mi nio", ""),
            ("http://-minio", ""),
            ("http://fd00::1", ""),
            ("http://minio\n", ""),
        )
    ),
    Bad("endpoint-port", {ENDPOINT: "http://minio:65536"}, ENDPOINT, "65535"),
    Bad("endpoint-too-long", {ENDPOINT: "http://" + "a" * 300}, ENDPOINT),
    *(
        Bad(
            f"{path}={text[:9]}",
            (LAMBDA if "lambda" in path else {}) | {path: text},
            path,
            "1 to 63",
        )
        for path in REGIONS
        for text in ("", "us east", "eu/1", "us-east-1\n")
    ),
    *(
        Bad(f"{path}-too-long", (LAMBDA if "lambda" in path else {}) | {path: "a" * 64}, path)
        for path in REGIONS
    ),
    *(
        Bad(f"{path}={text}", {path: text}, path, "a Secret", hidden=text if "cred" in path else "")
        for path in SECRETS
        for text in ("", "AKIAEXAMPLE", "a_b", "a/b", ".a", "a..b")
    ),
    *(Bad(f"{path}-too-long", {path: "a" * 254}, path) for path in SECRETS),
    # Buckets
    *(
        Bad(f"{path}={text}", {path: text}, path, "3 to 63")
        for path in BUCKETS
        for text in (
            "",
            "ab",
            "Models",
            "a_b",
            "-abc",
            "abc-",
            ".abc",
            "abc.",
            "a..b",
            "a.-b",
            "a-.b",
            "s3://abc",
            "abc/",
        )
    ),
    *(Bad(f"{path}-too-long", {path: "a" * 64}, path) for path in BUCKETS),
    *(Bad(f"{path}-address", {path: "10.0.0.1"}, path, "IP address") for path in BUCKETS),
    *(
        Bad(f"{path}={text}", {path: text}, path, "xn--, sthree-")
        for path in BUCKETS
        for text in ("xn--models", "sthree-models", "sthree-configurator", "amzn-s3-demo-models")
    ),
    *(
        Bad(f"{path}={text}", {path: text}, path, "-s3alias, --ol-s3")
        for path in BUCKETS
        for text in (
            "models-s3alias",
            "models--ol-s3",
            "models.mrap",
            "models--usw2-az1--x-s3",
            "models--table-s3",
        )
    ),
    # Keys
    Bad("empty-prefix", prefix(""), PREFIX, "end with '/'"),
    Bad("prefix-without-slash", prefix("digits/7"), PREFIX, "end with '/'"),
    Bad("root-prefix", prefix("/"), PREFIX, "start with '/'"),
    Bad("absolute-prefix", prefix("/digits/"), PREFIX, "start with '/'"),
    Bad("empty-segment-in-prefix", prefix("digits//7/"), PREFIX, "'//'"),
    Bad("method=fedavg", {"spec.aggregation.method": "fedavg"}, "spec.aggregation.method"),
    Bad("method=Mode", {"spec.aggregation.method": "Mode"}, "spec.aggregation.method"),
    Bad(
        "median-with-weights",
        {"spec.aggregation": {"method": "FedMedian", "weighting": "NumExamples"}},
        "spec.aggregation.weighting",
        "FedMedian",
    ),
    Bad(
        "median-with-weights-by-default",
        {"spec.aggregation": {"method": "FedMedian"}},
        "spec.aggregation.weighting",
        "FedMedian",
    ),
    Bad(
        "trimmed-with-weights-by-default",
        {"spec.aggregation": {"method": "FedTrimmedAvg"}},
        "spec.aggregation.weighting",
        "FedTrimmedAvg",
    ),
    *(
        Bad(
            f"beta={beta!r}",
            {"spec.aggregation": TRIMMED | {"beta": beta}},
            "spec.aggregation.beta",
        )
        for beta in (-0.1, 0.5, 1, True, "0.2", [0.2])
    ),
    *(
        Bad(
            f"too-few-for-{method}",
            krum(method, minimum - 1, byzantine=2),
            "spec.updates.minCount",
            formula,
        )
        for method, minimum, formula in (
            ("Krum", 7, "2 * byzantine + 3"),
            ("MultiKrum", 7, "2 * byzantine + 3"),
            ("Bulyan", 11, "4 * byzantine + 3"),
        )
    ),
    *(
        Bad(
            f"share-of-{method}",
            krum(method, maxWeightShare=0.3, **own),
            "spec.aggregation.maxWeightShare",
            "1 / keep",
        )
        for method, own in (("Krum", {}), ("MultiKrum", {}), ("MultiKrum", {"keep": 3}))
    ),
    Bad(
        "too-few-for-krum-by-default", krum("Krum", 2), "spec.updates.minCount", "2 * byzantine + 3"
    ),
    Bad(
        "keeps-more-than-there-are", krum("MultiKrum", 9, keep=10), "spec.updates.minCount", "keep"
    ),
    *(
        Bad(f"compares-{maximum}", krum(maximum=maximum), "spec.updates.maxCount", "256")
        for maximum in (None, 257)
    ),
    *(
        Bad(f"byzantine={value!r}", krum(byzantine=value), "spec.aggregation.byzantine")
        for value in (-1, 256, "1", True, 0.5)
    ),
    *(
        Bad(f"keep={value!r}", krum("MultiKrum", keep=value), "spec.aggregation.keep")
        for value in (0, 256, "1", True)
    ),
    Bad("keep-of-krum", krum("Krum", keep=1), "spec.aggregation.keep", "only to MultiKrum"),
    Bad(
        "byzantine-of-the-median",
        {"spec.aggregation": {"method": "FedMedian", "weighting": "Uniform", "byzantine": 1}},
        "spec.aggregation.byzantine",
        "only to Bulyan, Krum or MultiKrum",
    ),
    Bad(
        "bulyan-with-weights",
        krum("Bulyan", weighting="NumExamples"),
        "spec.aggregation.weighting",
        "Bulyan",
    ),
    *(
        Bad(f"maxNorm={norm!r}", clipped(norm), "spec.aggregation.clipping.maxNorm")
        for norm in (0, -1, 9e-7, 1.1e12, "1", True, None)
    ),
    Bad(
        "clipping-without-norm",
        {"spec.aggregation": {"clipping": {}}, "spec.updates.content": "Deltas"},
        "spec.aggregation.clipping.maxNorm",
    ),
    Bad("clipping-without-base", {"spec.aggregation": CLIPPING}, "spec.aggregation.base", "Deltas"),
    Bad("weights-with-base", {"spec.aggregation": BASE}, "spec.aggregation.base", "or to Deltas"),
    Bad("sum-with-base", deltas(**SUM), "spec.aggregation.base", "only integers"),
    Bad("int1-clipped", patched("Int1", **CLIPPING), PATCH, "distorts"),
    *(
        Bad(f"int1-{name}", patched("Int1", method=name, weighting="Uniform"), PATCH, "distorts")
        for name in CHOOSING_METHODS
    ),
    Bad(
        "int1-gram",
        patched("Int1", method="Custom", custom=FUNCTION | {"needs": ["gram"]}),
        PATCH,
        "distorts",
    ),
    Bad("sum-with-patch", patched(**SUM), PATCH, "only integers"),
    *(Bad(f"patch={value}", patched(value), PATCH) for value in ("int8", "Int2", "", 8)),
    Bad("patch-without-base", patched(base=None), PATCH, "requires aggregation.base"),
    Bad(
        "patch-of-weights",
        patched(method="FedAdam") | {"spec.updates.content": "Weights"},
        PATCH,
        "Deltas",
    ),
    Bad(
        "patch-without-state-prefix",
        patched() | {"spec.output.statePrefix": None},
        "spec.output.statePrefix",
        "or patch is set",
    ),
    Bad(
        "state-without-patch",
        deltas(state={"prefix": "digits/6/state/"}),
        "spec.aggregation.state",
        "output.patch",
    ),
    Bad(
        "patch-of-split",
        patched() | split(statePrefix="digits/7/state/", patch="Int8"),
        "spec.output.split",
        "patch",
    ),
    Bad("output-is-the-residual", patched() | key(RESIDUAL), "spec.output.key", "state files"),
    Bad(
        "base-is-the-residual",
        patched(base={"key": RESIDUAL}),
        "spec.aggregation.base.key",
        "state files",
    ),
    *(
        Bad(
            f"clipped-{name}",
            {
                "spec.aggregation": {"method": name, "weighting": "Uniform"} | CLIPPING,
                "spec.updates.content": "Deltas",
            },
            "spec.aggregation.clipping",
            "only to FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi, Krum or MultiKrum",
        )
        for name in ("FedMedian", "FedTrimmedAvg")
    ),
    *(
        Bad(
            f"noise={value!r}",
            noisy(noise={"multiplier": value}),
            "spec.aggregation.noise.multiplier",
        )
        for value in (0, 0.0009, 1001, -1, "1", True, None)
    ),
    Bad("noise-of-nothing", noisy(noise={}), "spec.aggregation.noise.multiplier"),
    Bad(
        "noise-of-a-bad-secret",
        noisy(noise={"multiplier": 1, "secretName": "No_Name"}),
        "spec.aggregation.noise.secretName",
    ),
    Bad(
        "noise-with-weights", noisy(weighting="NumExamples"), "spec.aggregation.weighting", "noise"
    ),
    Bad(
        "noise-without-clipping",
        {"spec.aggregation": {"weighting": "Uniform", "noise": {"multiplier": 1}}},
        "spec.aggregation.noise",
        "clipping",
    ),
    Bad(
        "noise-of-krum",
        krum("Krum", **{k: v for k, v in noisy()["spec.aggregation"].items() if k != "method"}),
        "spec.aggregation.noise",
        "Krum or MultiKrum",
    ),
    Bad(
        "beta-of-the-mean",
        {"spec.aggregation": {"method": "FedAvg", "beta": 0.2}},
        "spec.aggregation.beta",
        "only to FedTrimmedAvg",
    ),
    Bad(
        "beta-of-no-method",
        {"spec.aggregation": {"beta": 0.2}},
        "spec.aggregation.beta",
        "only to FedTrimmedAvg",
    ),
    *(
        Bad(f"{name}={value!r}", server(**{name: value}), f"spec.aggregation.{path or name}")
        for name, path, values in (
            ("serverLearningRate", "", (0, -1, 1_000_001, "1", True)),
            ("beta1", "", (1, -0.1, "0.9")),
            ("beta2", "", (1.0, -1)),
            ("tau", "", (0, 0.0, -1)),
            ("base", "", ("model.safetensors",)),
            ("base", "base.key", ({}, {"key": "m.npy"}, {"key": "/m.safetensors"})),
            ("state", "", ("state/",)),
            ("state", "state.prefix", ({}, {"prefix": "state"}, {"prefix": "a//"})),
        )
        for value in values
    ),
    Bad(
        "explicit-without-weights",
        {"spec.aggregation": {"weighting": "Explicit"}},
        "spec.aggregation.weights",
        "Explicit",
    ),
    Bad(
        "weights-of-examples",
        {"spec.aggregation": {"weights": {"a": 1}}},
        "spec.aggregation.weights",
        "Explicit",
    ),
    *(
        Bad(
            f"weights={weights!r:.30}",
            {"spec.aggregation": {"weighting": "Explicit", "weights": weights}},
            f"spec.aggregation.weights{name}",
        )
        for name, weights in (
            ("", {}),
            ("", [1]),
            ("", {f"{i}": 1 for i in range(1001)}),
            (".a", {"a": 0}),
            (".a", {"a": 2**53 + 1}),
            (".a", {"a": "1"}),
            (".a", {"a": 1.5}),
        )
    ),
    *(
        Bad(
            f"maxWeightShare={share!r}",
            {"spec.aggregation": {"maxWeightShare": share}},
            "spec.aggregation.maxWeightShare",
        )
        for share in (0, 0.0, 0.00009, -0.5, 1.1, "0.5", True)
    ),
    *(
        Bad(
            f"share={share}-of-{most}",
            {
                "spec.aggregation": {"maxWeightShare": share},
                "spec.updates.minCount": 1,
                "spec.updates.maxCount": most,
            },
            "spec.aggregation.maxWeightShare",
            "1 / maxCount",
        )
        for share, most in ((0.49, 2), (0.3333, 3), (0.0999, 10), (0.0001, 9_999))
    ),
    Bad(
        "share-of-uniform",
        {"spec.aggregation": {"weighting": "Uniform", "maxWeightShare": 0.5}},
        "spec.aggregation.maxWeightShare",
        "Uniform",
    ),
    Bad("no-patterns", {"spec.updates.tensors": {}}, "spec.updates.tensors", "include or exclude"),
    Bad(
        "empty-patterns",
        {"spec.updates.tensors": {"include": []}},
        "spec.updates.tensors",
        "include or exclude",
    ),
    Bad(
        "patterns-as-text",
        {"spec.updates.tensors": {"include": "a*"}},
        "spec.updates.tensors.include",
    ),
    Bad(
        "too-many-patterns",
        {"spec.updates.tensors": {"include": ["a"] * 101}},
        "spec.updates.tensors.include",
    ),
    Bad("buffers-as-text", server(buffers="*.ema"), "spec.aggregation.buffers"),
    Bad("too-many-buffers", server(buffers=["a"] * 101), "spec.aggregation.buffers"),
    Bad("model-without-key", {"spec.updates.model": {}}, MODEL, MISSING),
    Bad("model-suffix", {MODEL: "digits/6/model.pt"}, MODEL, "'.safetensors'"),
    Bad("model-is-the-output", {MODEL: "digits/7/model.safetensors"}, MODEL, "output.key"),
    Bad(
        "model-under-prefix",
        {MODEL: "digits/7/updates/m.safetensors"},
        MODEL,
        "under updates.prefix",
    ),
    Bad(
        "model-with-base",
        server() | {MODEL: "digits/6/model.safetensors"},
        "spec.updates.model",
        "aggregation.base",
    ),
    Bad("nesterov-is-no-number", server("FedAvgM", nesterov=1), "spec.aggregation.nesterov"),
    Bad(
        "momentum-of-adam",
        server(serverMomentum=0.9),
        "spec.aggregation.serverMomentum",
        "only to FedAvgM",
    ),
    Bad(
        "tau-of-the-mean",
        {"spec.aggregation": {"tau": 0.1}},
        "spec.aggregation.tau",
        "only to FedAdagrad, FedAdam or FedYogi",
    ),
    Bad(
        "beta2-of-adagrad",
        server("FedAdagrad", beta2=0.9),
        "spec.aggregation.beta2",
        "only to FedAdam or FedYogi",
    ),
    Bad(
        "base-of-the-mean",
        {"spec.aggregation": {"base": {"key": "m.safetensors"}}},
        "spec.aggregation.base",
        f"only to {NEED_BASE}",
    ),
    Bad(
        "state-of-the-mean",
        {"spec.aggregation": {"state": {"prefix": "state/"}}},
        "spec.aggregation.state",
        f"only to {KEEP_STATE}",
    ),
    Bad(
        "no-base",
        {"spec.aggregation": {"method": "FedAdam"}, "spec.output.statePrefix": "digits/7/state/"},
        "spec.aggregation.base",
        f"required for {NEED_BASE}",
    ),
    Bad(
        "no-state-prefix",
        server() | {"spec.output.statePrefix": None},
        "spec.output.statePrefix",
        KEEP_STATE,
    ),
    Bad(
        "state-prefix-of-the-mean",
        {"spec.output.statePrefix": "digits/7/state/"},
        "spec.output.statePrefix",
        KEEP_STATE,
    ),
    Bad(
        "base-is-the-output",
        server(base={"key": "digits/7/model.safetensors"}) | key("digits/7/model.safetensors"),
        "spec.aggregation.base.key",
        "output.key",
    ),
    Bad(
        "output-is-a-vector",
        server() | key("digits/7/state/variance.safetensors"),
        KEY,
        "output.statePrefix",
    ),
    Bad(
        "base-is-a-vector",
        server(base={"key": "digits/7/state/momentum.safetensors"}),
        "spec.aggregation.base.key",
        "output.statePrefix",
    ),
    Bad(
        "state-to-where-it-is",
        server(state={"prefix": "digits/7/state/"}),
        "spec.output.statePrefix",
        "aggregation.state.prefix",
    ),
    *(
        Bad(f"{path}-under-prefix", changes, path, "under updates.prefix")
        for path, changes in (
            (
                "spec.aggregation.base.key",
                server(base={"key": "digits/7/updates/base.safetensors"}),
            ),
            ("spec.aggregation.state.prefix", server(state={"prefix": "digits/7/updates/state/"})),
            (
                "spec.output.statePrefix",
                server() | {"spec.output.statePrefix": "digits/7/updates/state/"},
            ),
        )
    ),
    Bad(
        "state-prefix-in-the-round-store",
        server()
        | key("digits/7/model.safetensors")
        | {"spec.output.statePrefix": "digits/7/model.safetensors.round/state/"},
        "spec.output.statePrefix",
        "<key>.round/",
    ),
    Bad(
        "state-prefix-absolute",
        server() | {"spec.output.statePrefix": "/s/"},
        "spec.output.statePrefix",
        "start with '/'",
    ),
    Bad("prefix-goes-up", prefix("digits/../7/"), PREFIX, "'.' or '..'"),
    Bad("prefix-begins-up", prefix("../"), PREFIX, "'.' or '..'"),
    Bad("prefix-dot", prefix("./a/"), PREFIX, "'.' or '..'"),
    Bad("prefix-with-tab", prefix("a\tb/"), PREFIX, "control characters"),
    Bad("prefix-too-long", prefix("p" * 900 + "/"), PREFIX),
    Bad("prefix-too-many-bytes", prefix("ü" * 450 + "/"), PREFIX, "900 bytes"),
    Bad(
        "split-without-index",
        split(key="digits/7/model.safetensors"),
        KEY,
        "'.safetensors.index.json'",
    ),
    Bad("index-without-split", split(split=None), KEY, "'.safetensors.index.json'"),
    Bad("split-by-size", split(split="5GB"), "spec.output.split"),
    Bad(
        "split-with-state",
        server() | split(statePrefix="digits/7/state/"),
        "spec.output.split",
        "statePrefix",
    ),
    Bad(
        "config-of-a-file",
        {"spec.output.configFrom": "models/base/config.json"},
        "spec.output.configFrom",
        "end with '/'",
    ),
    Bad("empty-key", key(""), KEY, "'.safetensors'"),
    Bad("npy-key", key("digits/7/model.npy"), KEY, "'.safetensors'"),
    Bad("key-with-line-end", key("m.safetensors\n"), KEY, "'.safetensors'"),
    Bad("absolute-key", key("/m.safetensors"), KEY, "start with '/'"),
    Bad("empty-segment-in-key", key("a//m.safetensors"), KEY, "'//'"),
    Bad("key-goes-up", key("a/../m.safetensors"), KEY, "'.' or '..'"),
    Bad("key-dot", key("a/./m.safetensors"), KEY, "'.' or '..'"),
    *(
        Bad(f"key-with-{ord(c):02x}", key(f"a{c}m.safetensors"), KEY, "control characters")
        for c in ("\0", "\n", "\x1b", "\x7f", "\x9f")
    ),
    Bad("key-too-long", key("k" * 889 + ".safetensors"), KEY),
    Bad("key-too-many-bytes", key("ü" * 445 + ".safetensors"), KEY, "900 bytes"),
    Bad("key-under-prefix", key("digits/7/updates/m.safetensors"), KEY, "under updates.prefix"),
    Bad(
        "prefix-in-round",
        prefix("digits/7/model.safetensors.round/x/"),
        KEY,
        "parent of updates.prefix",
    ),
    Bad(
        "prefix-is-round",
        prefix("digits/7/model.safetensors.round/"),
        KEY,
        "parent of updates.prefix",
    ),
    Bad("prefix-under-key", prefix("digits/7/model.safetensors/"), KEY, "parent of updates.prefix"),
]

ALLOWED_CHANGES = [
    Good("suspend", {"spec.suspend": True}),
    Good("resume", {"spec.suspend": False}),
    Good("members-added", members("north", "south")),
    Good("members-changed", members("south", "west")),
    Good("members-unset", {MEMBERS: None}),
]
"""Applied in order to one object. Each changes its current value."""

REFUSED_CHANGES = [
    Good("secure", secure()),
    Good("late", late()),
    Good("store", {"spec.store.region": "eu-central-1"}),
    Good("updates", {"spec.updates.minCount": 7}),
    Good("updates-field-added", {"spec.updates.maxCount": 9}),
    Good("aggregation", {"spec.aggregation.weighting": "Uniform"}),
    Good("output", {KEY: "digits/8/model.safetensors"}),
    Good("function", {"spec.function.memoryMiB": 512}),
    Good("platform", LAMBDA),
    Good("deadline-changed", {"spec.activeDeadlineSeconds": 3601}),
    Good("deadline-removed", {"spec.activeDeadlineSeconds": None}),
    Good("ttl-added", {"spec.ttlSecondsAfterFinished": 0}),
    Good("suspend-and-more", {"spec.suspend": True, "spec.function.shards": 2}),
]
"""Merge patches for a round with ``activeDeadlineSeconds: 3600`` and no TTL."""
