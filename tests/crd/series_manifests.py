"""Valid and invalid series for every rule, shared by the parser tests and the API server tests.

manifests.py covers the rules that a template inherits from a round.
"""

from crd.manifests import (
    ABSENT,
    API_VERSION,
    FUNCTION,
    KEEP_STATE,
    LATE,
    MEMBERS,
    MEMBERS_ACCEPTED,
    MEMBERS_REJECTED,
    MISSING,
    NEEDS,
    PARAMETERS,
    SECURE,
    SUM,
    Bad,
    Good,
    keyed,
    many_members,
    members,
    secure_rejected,
    without,
)

SERIES = {
    "apiVersion": API_VERSION,
    "kind": "AggregationSeries",
    "metadata": {"name": "digits"},
    "spec": {
        "rounds": 30,
        "template": {
            "updates": {"bucket": "federation", "prefix": "digits/{round}/updates/", "minCount": 8},
            "output": {"bucket": "federation", "key": "digits/{round}/model.safetensors"},
        },
    },
}
SERIES_DEFAULTS = {"firstRound": 1, "onRoundFailure": "Stop", "history": 10, "suspend": False}

MODEL, POINTER = "spec.initialModel.key", "spec.pointer.key"
PREFIX, KEY = "spec.template.updates.prefix", "spec.template.output.key"
STATE = "spec.template.output.statePrefix"
METHOD = "spec.template.aggregation.method"
ADAM = {METHOD: "FedAdam", STATE: "digits/{round}/state/", MODEL: "digits/0.safetensors"}
COMPRESSION = "spec.compression"
COMPRESSED = {COMPRESSION: "Int8", MODEL: "digits/0.safetensors"}
INT1 = COMPRESSED | {COMPRESSION: "Int1"}
MAX_COUNT = "spec.template.updates.maxCount"
AT = {"bucket": "federation", "key": "digits/latest.json"}
LATE_SERIES = members("north") | {MODEL: "digits/0.safetensors", LATE: {"maxStaleness": 2}}
EVALUATION = "spec.evaluation"
LONGEST_SECRETS = [{"name": f"m{number}", "secretName": f"{number:0253}"} for number in range(1000)]
EVALUATED = members("north") | {"spec.pointer": AT, EVALUATION: {}}
EVALUATOR = {"name": "lab", "role": "Evaluator"}
WITH_EVALUATOR = EVALUATED | {MEMBERS: [{"name": "north", "role": "Trainer"}, EVALUATOR]}
SCORING = EVALUATED | {"spec.rounds": 0, MODEL: "digits/0/model.safetensors"}
METRICS = "spec.template.updates.metrics"
NOISY = {
    "spec.template.aggregation": {
        "weighting": "Uniform",
        "clipping": {"maxNorm": 1},
        "noise": {"multiplier": 1, "secretName": "noise"},
    }
}
SAMPLING = "spec.sampling"
SAMPLED = members("north", "south") | {"spec.pointer": AT, SAMPLING: {"count": 100}}
MASKED = {
    SECURE: {"id": "3f2a"},
    MEMBERS: keyed(4),
    MODEL: "digits/0.safetensors",
    "spec.pointer": AT,
}
CUSTOM = "spec.template.aggregation.custom"
CUSTOM_SERIES = {METHOD: "Custom", CUSTOM: FUNCTION, MODEL: "digits/0.safetensors", MAX_COUNT: 256}
CUSTOM_OF_MEMBERS = without(CUSTOM_SERIES, MAX_COUNT)

INTEGERS = {
    "spec.firstRound": (0, 1_000_000),
    "spec.history": (0, 1000),
    "spec.maxRequestMiB": (5, 5120),
    "spec.retries": (1, 100),
}
RETRY = {"spec.onRoundFailure": "Retry", "spec.retries": 2}


def needed(path):
    return RETRY if path == "spec.retries" else {}


def key_of(length):
    return "{round}/".ljust(length - len(".safetensors"), "m") + ".safetensors"


SERIES_ACCEPTED = [
    Good("custom", CUSTOM_SERIES | {f"{CUSTOM}.parameters": PARAMETERS}),
    Good("custom-needs-everything", CUSTOM_SERIES | {f"{CUSTOM}.needs": NEEDS, STATE: "digits/{round}/state/"}),
    Good("custom-deltas", CUSTOM_SERIES | {"spec.template.updates.content": "Deltas"}),
    Good("custom-compressed-with-state", CUSTOM_SERIES | COMPRESSED | {f"{CUSTOM}.needs": ["state"]}),
    Good("custom-sampled-from-many", CUSTOM_OF_MEMBERS | SAMPLED | many_members(257)),
    Good("secure", MASKED),
    Good("secure-adam-evaluated", MASKED | ADAM | {EVALUATION: {}}),
    Good("secure-pinned-model", MASKED | {f"{SECURE}.modelDigest": "0a" * 32}),
    Good("secure-settings", MASKED | {f"{SECURE}.modelDigest": "0a" * 32, "spec.trainerSettings": {"lr": 1e-4}}),
    Good("secure-deltas", MASKED | {"spec.template.updates.content": "Deltas"}),
    Good("secure-largest", MASKED | {MEMBERS: keyed(100, weight=9), f"{SECURE}.threshold": 100, f"{SECURE}.range": 0.5}),
    Good("late", LATE_SERIES),
    Good("late-longest", LATE_SERIES | {LATE: {"maxStaleness": 32, "exponent": 0.5}}),
    Good("late-compressed-adam", LATE_SERIES | COMPRESSED | ADAM),
    Good("late-deltas", LATE_SERIES | {"spec.template.updates.content": "Deltas"}),
    Good("evaluated", EVALUATED),
    Good("evaluated-by-all", WITH_EVALUATOR | {EVALUATION: {"scorers": "All"}}),
    Good("most-rounds", {"spec.rounds": 1_000_000}),
    Good("scoring", SCORING),
    Good("scoring-secure", SCORING | MASKED),
    Good("scoring-with-noise", SCORING | NOISY | {METRICS: "Always"}),
    Good("sampled", SAMPLED),
    Good("sampled-best", SAMPLED | WITH_EVALUATOR | {"spec.best": {"metric": "loss", "patience": 2}}),
    Good("sampled-largest", SAMPLED | {SAMPLING: {"count": 256, "seed": 2**31 - 1}}),
    Good("sampled-compressed-adam", SAMPLED | COMPRESSED | ADAM),
    Good("sampled-quorum", SAMPLED | {"spec.template.updates.minCount": 100}),
    Good("evaluated-with-deadline", EVALUATED | {EVALUATION: {"deadlineSeconds": 5}}),
    *MEMBERS_ACCEPTED,
    Good("secret-name", {"spec.pointer": AT, MEMBERS: [{"name": "a", "secretName": "a.invitation"}, {"name": "b"}]}),
    Good("secret-names-longest", {"spec.pointer": AT, MEMBERS: LONGEST_SECRETS}),
    Good("members-compared", {METHOD: "Krum"} | many_members(256)),
    Good("compressed", COMPRESSED),
    Good("int1", INT1),
    Good("int1-late-adam", LATE_SERIES | INT1 | ADAM),
    Good("int1-custom", CUSTOM_SERIES | INT1 | {f"{CUSTOM}.needs": ["state"]}),
    Good("compressed-adam", COMPRESSED | {COMPRESSION: "Int4", METHOD: "FedAdam"}),
    Good("compressed-with-state-prefix", COMPRESSED | {STATE: "digits/{round}/state/"}),
    Good("compressed-deltas", COMPRESSED | {"spec.template.updates.content": "Deltas"}),
    Good("compressed-clipped", COMPRESSED | {"spec.template.aggregation.clipping": {"maxNorm": 1}}),
    Good("compressed-longest-key", COMPRESSED | {KEY: key_of(893)}),
    Good("null-is-uncompressed", {COMPRESSION: None}),
    Good("minimal", {}),
    Good("longest-name", {"metadata.name": "s" * 44}),
    Good("adam", ADAM),
    Good("deltas", ADAM | {"spec.template.updates.content": "Deltas"}),
    Good("pointer", {"spec.pointer": AT}),
    Good("pointer-of-another-bucket", {"spec.pointer": AT | {"bucket": "pointers", "key": "digits/3/updates/p.json"}}),
    Good("buffers", ADAM | {"spec.template.aggregation.buffers": ["*.ema"]}),
    Good("no-buffers", ADAM | {"spec.template.aggregation.buffers": []}),
    Good("model-without-need", {MODEL: "digits/first.safetensors"}),
    Good("model-beside-the-rounds", {MODEL: "digits/model.safetensors"}),
    Good("model-before-the-first-round", {MODEL: "digits/0/model.safetensors"}),
    Good("pointer-after-the-last-round", {"spec.pointer": AT | {"key": "digits/31/updates/p.json"}}),
    Good("suspended", {"spec.suspend": True}),
    Good("trainer-settings", {"spec.trainerSettings": {"lr": 1e-4, "layers": [1, {"name": "head"}]}}),
    Good("discarded", {"spec.discardedRounds": [3, 1, 3]}),
    Good("none-discarded", {"spec.discardedRounds": []}),
    Good("patience", {"spec.best": {"metric": "loss", "patience": 1}}),
    Good("skip", {"spec.onRoundFailure": "Skip"}),
    Good("retry", RETRY),
    Good("number-twice", {PREFIX: "{round}/{round}/"}),
    Good("null-is-unset", {"spec.initialModel": None, "spec.pointer": None, "spec.retries": None}),
    Good("template-with-function", {"spec.template.function": {"shards": 4, "memoryMiB": 128}}),
    *(
        Good(f"{path}={value}", needed(path) | {path: value})
        for path, bounds in INTEGERS.items()
        for value in bounds
    ),
]  # fmt: skip

CUSTOM_SERIES_REJECTED = [
    Bad("custom-unset", without(CUSTOM_SERIES, CUSTOM), CUSTOM, "if and only if method is Custom"),
    Bad("custom-without-model", without(CUSTOM_SERIES, MODEL), "spec.initialModel", "for Custom"),
    Bad(
        "custom-round",
        CUSTOM_SERIES | {f"{CUSTOM}.needs": ["round"], f"{CUSTOM}.round": 1},
        f"{CUSTOM}.round",
        "numbers its rounds",
    ),
    Bad(
        "custom-without-state-prefix",
        CUSTOM_SERIES | {f"{CUSTOM}.needs": ["state"]},
        STATE,
        KEEP_STATE,
    ),
    Bad(
        "custom-state-prefix-not-needed",
        CUSTOM_SERIES | {STATE: "digits/{round}/state/"},
        STATE,
        KEEP_STATE,
    ),
    Bad(
        "custom-metrics-discarded",
        CUSTOM_SERIES | {f"{CUSTOM}.needs": ["metrics"], "spec.template.updates.metrics": "Never"},
        "spec.template.updates.metrics",
        "needs has metrics",
    ),
    Bad("custom-late", CUSTOM_OF_MEMBERS | LATE_SERIES, LATE, "applies only to"),
    Bad("custom-without-limit", CUSTOM_OF_MEMBERS, MAX_COUNT, "256"),
    Bad("custom-of-too-many", CUSTOM_OF_MEMBERS | many_members(257), MEMBERS, "256"),
]

SERIES_REJECTED = [
    *CUSTOM_SERIES_REJECTED,
    *secure_rejected(MASKED, "spec.template.aggregation", MEMBERS, lambda rows: {MEMBERS: rows}),
    *(
        Bad(f"secure-without-{path}", without(MASKED, path), SECURE, "requires")
        for path in (MEMBERS, MODEL, "spec.pointer")
    ),
    Bad(
        "secure-settings-old-roster",
        MASKED | {"spec.trainerSettings": {"lr": 1}},
        "spec.trainerSettings",
        "modelDigest",
    ),
    Bad("secure-retry", MASKED | RETRY, "spec.onRoundFailure", "only once"),
    Bad("secure-compressed", MASKED | COMPRESSED, COMPRESSION, "with secureAggregation"),
    Bad("secure-late", MASKED | {LATE: {"maxStaleness": 2}}, LATE, "with secureAggregation"),
    Bad(
        "secure-in-template",
        {"spec.template.secureAggregation": {"id": "a"}},
        "spec.template.secureAggregation",
        "notifies",
    ),
    Bad("key-without-secure", without(MASKED, SECURE), MEMBERS, "outside the roster"),
    Bad(
        "weight-without-secure",
        {MEMBERS: [{"name": "a", "weight": 2}]},
        MEMBERS,
        "outside the roster",
    ),
    Bad("late-without-members", without(LATE_SERIES, MEMBERS), LATE, "requires spec.members"),
    Bad(
        "late-without-model",
        without(LATE_SERIES, MODEL),
        "spec.initialModel",
        "for lateUpdates",
    ),
    *(
        Bad(f"late-{name}", LATE_SERIES | {METHOD: name}, LATE, "applies only to")
        for name in ("FedMedian", "FedTrimmedAvg", "Krum", "MultiKrum", "Bulyan", "ModularSum")
    ),
    Bad("late-empty", LATE_SERIES | {LATE: {}}, f"{LATE}.maxStaleness", MISSING),
    *(
        Bad(f"late-{name}={value}", LATE_SERIES | {f"{LATE}.{name}": value}, f"{LATE}.{name}")
        for name, values in (("maxStaleness", (0, 33)), ("exponent", (-1, 4.5, "1")))
        for value in values
    ),
    Bad(
        "late-in-template",
        {"spec.template.lateUpdates": {"maxStaleness": 1}},
        "spec.template.lateUpdates",
        "use spec.lateUpdates",
    ),
    *(
        Bad(f"evaluated-without-{path}", without(EVALUATED, path), EVALUATION, "requires")
        for path in (MEMBERS, "spec.pointer")
    ),
    *(
        Bad(f"sampled-without-{path}", without(SAMPLED, path), SAMPLING, "requires")
        for path in (MEMBERS, "spec.pointer")
    ),
    Bad("sampled-secure", SAMPLED | MASKED, SAMPLING, "secureAggregation"),
    Bad("sampled-best", SAMPLED | {"spec.best": {"metric": "loss"}}, "spec.best", "Evaluator"),
    Bad("sampled-late", SAMPLED | LATE_SERIES, SAMPLING, "lateUpdates"),
    Bad(
        "sample-below-quorum",
        SAMPLED | {"spec.template.updates.minCount": 101},
        f"{SAMPLING}.count",
        "minCount",
    ),
    Bad("sample-without-count", SAMPLED | {SAMPLING: {"seed": 1}}, f"{SAMPLING}.count"),
    Bad("sample-too-large", SAMPLED | {SAMPLING: {"count": 257}}, f"{SAMPLING}.count"),
    Bad("sample-seed", SAMPLED | {SAMPLING: {"count": 100, "seed": -1}}, f"{SAMPLING}.seed"),
    Bad(
        "evaluation-deadline",
        EVALUATED | {EVALUATION: {"deadlineSeconds": 0}},
        f"{EVALUATION}.deadlineSeconds",
    ),
    Bad("evaluator-alone", without(WITH_EVALUATOR, EVALUATION), EVALUATION, "role Evaluator"),
    Bad("role", EVALUATED | {MEMBERS: [{"name": "a", "role": "Judge"}]}, f"{MEMBERS}[0].role"),
    Bad(
        "secure-evaluator",
        MASKED | {EVALUATION: {}, MEMBERS: [*keyed(3), keyed(4)[3] | EVALUATOR]},
        MEMBERS,
        "no Evaluator",
    ),
    *MEMBERS_REJECTED,
    *(
        Bad(
            f"secret-name-{name!a}",
            {"spec.pointer": AT, MEMBERS: [{"name": "a", "secretName": name}]},
            f"{MEMBERS}[0].secretName",
            "name of a Secret",
        )
        for name in ("", "North", "other/north")
    ),
    Bad("members-with-max-count", members("north") | {MAX_COUNT: 8}, MAX_COUNT, "with members"),
    Bad("members-compared", {METHOD: "Krum"} | many_members(257), MEMBERS, "256"),
    Bad("compared-without-limit", {METHOD: "Krum"}, MAX_COUNT, "256"),
    Bad(
        "members-in-template",
        {"spec.template.members": [{"name": "north"}]},
        "spec.template.members",
        "use spec.members",
    ),
    *(
        Bad(f"compression={value}", COMPRESSED | {COMPRESSION: value}, COMPRESSION)
        for value in ("int8", "None", "", 8)
    ),
    Bad("compressed-without-model", {COMPRESSION: "Int8"}, "spec.initialModel", "compression"),
    Bad(
        "int1-clipped",
        INT1 | {"spec.template.aggregation.clipping": {"maxNorm": 1}},
        COMPRESSION,
        "distorts",
    ),
    Bad("int1-krum", INT1 | {METHOD: "Krum"} | many_members(256), COMPRESSION, "distorts"),
    Bad("int1-gram", CUSTOM_SERIES | INT1 | {f"{CUSTOM}.needs": ["gram"]}, COMPRESSION, "distorts"),
    Bad("compressed-sum", COMPRESSED | {"spec.template.aggregation": SUM}, COMPRESSION, "integers"),
    Bad("compressed-long-key", COMPRESSED | {KEY: key_of(894)}, STATE, "900 bytes"),
    Bad(
        "compressed-state-under-prefix",
        COMPRESSED | {PREFIX: "digits/{round}/model.safetensors.state/"},
        STATE,
        "under updates.prefix",
    ),
    Bad(
        "compressed-unknown-content",
        COMPRESSED | {"spec.template.updates.content": "Gradients"},
        "spec.template.updates.content",
    ),
    *(
        Bad(f"compressed-without-{path}", COMPRESSED | {path: ABSENT}, path, MISSING)
        for path in ("spec.template.updates", "spec.template.output", KEY)
    ),
    Bad(
        "patch",
        COMPRESSED | {"spec.template.output.patch": "Int8"},
        "spec.template.output.patch",
        "spec.compression",
    ),
    Bad("state-prefix-of-the-mean", {STATE: "digits/{round}/state/"}, STATE, "spec.compression"),
    Bad("name-too-long", {"metadata.name": "s" * 45}, "metadata.name", "44"),
    Bad("name-with-dot", {"metadata.name": "a.b"}, "metadata.name", "44"),
    Bad("no-spec", {"spec": ABSENT}, "spec"),
    *(
        Bad(f"no-{path}", {path: ABSENT}, path, MISSING)
        for path in ("spec.rounds", "spec.template", "spec.template.updates", KEY)
    ),
    Bad("unknown", {"spec.round": 3}, "spec.round"),
    Bad("unknown-in-template", {"spec.template.functions": {}}, "spec.template.functions"),
    Bad("policy", {"spec.onRoundFailure": "Never"}, "spec.onRoundFailure"),
    Bad("retry-without-retries", {"spec.onRoundFailure": "Retry"}, "spec.retries", "Retry"),
    Bad("retries-without-retry", {"spec.retries": 2}, "spec.retries", "Retry"),
    *(
        Bad(f"{path}={low - 1}", needed(path) | {path: low - 1}, path)
        for path, (low, _) in INTEGERS.items()
    ),
    *(
        Bad(f"{path}={high + 1}", needed(path) | {path: high + 1}, path)
        for path, (_, high) in INTEGERS.items()
    ),
    *(Bad(f"{path}=text", needed(path) | {path: "8"}, path) for path in INTEGERS),
    Bad("text-for-suspend", {"spec.suspend": "true"}, "spec.suspend"),
    Bad("prefix-without-number", {PREFIX: "updates/"}, PREFIX, "must contain {round}"),
    Bad("key-without-number", {KEY: "model.safetensors"}, KEY, "must contain {round}"),
    Bad("state-without-number", ADAM | {STATE: "state/"}, STATE, "must contain {round}"),
    Bad(
        "config-with-number",
        {"spec.template.output.configFrom": "chat/{round}/"},
        "spec.template.output.configFrom",
        "not contain {round}",
    ),
    Bad(
        "number-elsewhere",
        {"spec.template.updates.bucket": "b-{round}"},
        "spec.template.updates.bucket",
        "3 to 63",
    ),
    Bad(
        "base",
        ADAM | {"spec.template.aggregation.base": {"key": "m.safetensors"}},
        "spec.template.aggregation.base",
        "last successful",
    ),
    Bad(
        "updates-model",
        {"spec.template.updates.model": {"key": "m.safetensors"}},
        "spec.template.updates.model",
        "last successful",
    ),
    Bad(
        "state",
        ADAM | {"spec.template.aggregation.state": {"prefix": "s/"}},
        "spec.template.aggregation.state",
        "last successful",
    ),
    Bad(
        "split",
        {
            "spec.template.output.key": "digits/{round}/model.safetensors.index.json",
            "spec.template.output.split": "AsUpdates",
        },
        "spec.template.output.split",
        "single file",
    ),
    Bad(
        "ttl",
        {"spec.template.ttlSecondsAfterFinished": 60},
        "spec.template.ttlSecondsAfterFinished",
        "history",
    ),
    *(
        Bad(
            f"no-model-with-{name}",
            {METHOD: name, STATE: "digits/{round}/state/"},
            "spec.initialModel",
            name,
        )
        for name in ("FedAdam", "FedAvgM")
    ),
    *(
        Bad(
            f"no-model-of-deltas-{name}",
            more | {"spec.template.updates.content": "Deltas"},
            "spec.template.updates.content",
            "Weights",
        )
        for name, more in {
            "by-default": {},
            "with-a-model": {METHOD: "FedAvg", MODEL: "m.safetensors"},
            "clipped": {"spec.template.aggregation": {"clipping": {"maxNorm": 1}}},
        }.items()
    ),
    Bad("no-state-prefix", {METHOD: "FedAdam", MODEL: "m.safetensors"}, STATE, "FedAdagrad"),
    *(
        Bad(
            f"model-is-output-{number}-{METHOD in more}",
            more | {MODEL: f"digits/{number}/model.safetensors"},
            MODEL,
            "output.key",
        )
        for number in (1, 22, 30)
        for more in ({}, ADAM)
    ),
    *(
        Bad(
            f"model-is-update-{number}",
            {MODEL: f"digits/{number}/updates/m.safetensors"},
            MODEL,
            "under updates.prefix",
        )
        for number in (1, 22, 30)
    ),
    *(
        Bad(
            f"pointer-is-update-{number}",
            {"spec.pointer": AT | {"key": f"digits/{number}/updates/p.json"}},
            POINTER,
            "under updates.prefix",
        )
        for number in (1, 22, 30)
    ),
    Bad("negative-rounds", {"spec.rounds": -1}, "spec.rounds"),
    Bad("too-many-rounds", {"spec.rounds": 1_000_001}, "spec.rounds"),
    Bad("scoring-without-model", without(SCORING, MODEL), "spec.rounds", "only scores"),
    Bad("scoring-without-evaluation", without(SCORING, EVALUATION), "spec.rounds", "only scores"),
    Bad(
        "scoring-from-round-0",
        SCORING | {MODEL: "m.safetensors", "spec.firstRound": 0},
        "spec.rounds",
        "only scores",
    ),
    Bad("scoring-with-noise", SCORING | NOISY, "spec.rounds", "publishes scores"),
    Bad("scoring-without-metrics", SCORING | {METRICS: "Never"}, "spec.rounds", "publishes scores"),
    Bad("unknown-scorers", EVALUATED | {EVALUATION: {"scorers": "Some"}}, f"{EVALUATION}.scorers"),
    Bad("retention", {"spec.retention": {"rounds": 1}}, "spec.retention.rounds"),
    Bad("retention-empty", {"spec.retention": {}}, "spec.retention"),
    Bad("retention-no-updates", {"spec.retention": {"updates": 0}}, "spec.retention.updates"),
    Bad(
        "retention-more-updates",
        {"spec.retention": {"rounds": 2, "updates": 3}},
        "spec.retention.updates",
    ),
    Bad("patience", {"spec.best": {"metric": "loss", "patience": 0}}, "spec.best.patience"),
    Bad("trainer-settings-list", {"spec.trainerSettings": [1]}, "spec.trainerSettings"),
    Bad("discarded-not-a-list", {"spec.discardedRounds": 3}, "spec.discardedRounds"),
    Bad("too-many-discarded", {"spec.discardedRounds": [1] * 101}, "spec.discardedRounds"),
    Bad("best-metric", {"spec.best": {"metric": ""}}, "spec.best.metric", "1 to 64"),
    Bad("pointer-name", {"spec.pointer": AT | {"key": "digits/latest"}}, POINTER, "'.json'"),
    Bad("pointer-bucket", {"spec.pointer": AT | {"bucket": "B"}}, "spec.pointer.bucket", "3 to 63"),
    Bad("model-name", {MODEL: "digits/first.pt"}, MODEL, "'.safetensors'"),
    Bad(
        "output-under-prefix",
        {KEY: "digits/{round}/updates/m.safetensors"},
        KEY,
        "under updates.prefix",
    ),
    Bad("bad-count", {"spec.template.updates.minCount": 0}, "spec.template.updates.minCount"),
    Bad(
        "bad-policy",
        {"spec.template.aggregation": {"method": "FedMedian"}},
        "spec.template.aggregation.weighting",
        "FedMedian",
    ),
]

SERIES_DIGEST_CHANGES = [
    Good("endpoint", {"spec.template.store.endpoint": "http://elsewhere:9000"}),
    Good("weighting", {"spec.template.aggregation.weighting": "Uniform"}),
]
"""Allowed changes that give later rounds another spec digest."""
SERIES_ALLOWED_CHANGES = [
    *SERIES_DIGEST_CHANGES,
    Good("suspend", {"spec.suspend": True}),
    Good("resume", {"spec.suspend": False}),
    Good("more-rounds", {"spec.rounds": 40}),
    Good("policy", RETRY),
    Good("history", {"spec.history": 0}),
    Good("max-request", {"spec.maxRequestMiB": 8}),
    Good("pointer", {"spec.pointer": AT}),
    Good("memory", {"spec.template.function.memoryMiB": 512}),
    Good("counts", {"spec.template.updates.minCount": 4}),
    Good("keys", {"spec.template.store.credentialsSecretName": "others"}),
    Good("best", {"spec.best": {"metric": "loss"}}),
    Good("retention", {"spec.retention": {"rounds": 2}}),
    Good("retention-updates", {"spec.retention": {"updates": 1}}),
    Good("retention-both", {"spec.retention": {"rounds": 2, "updates": 2}}),
    Good("trainer-settings", {"spec.trainerSettings": {"lr": 1e-4}}),
    Good("discarded", {"spec.discardedRounds": [3]}),
    Good("members-added", members("north", "south")),
    Good("members-changed", members("south", "west")),
    Good("evaluation", EVALUATED | {EVALUATION: {"deadlineSeconds": 5}}),
    Good("evaluator-added", WITH_EVALUATOR),
    Good("sampling", SAMPLED | WITH_EVALUATOR),
]
"""Each must be valid on its own, and on top of all those before it."""
SERIES_REFUSED_CHANGES = [
    Good("secure", MASKED),
    Good("late", LATE_SERIES),
    Good("compression", {COMPRESSION: "Int8"}),
    Good("first-round", {"spec.firstRound": 2}),
    Good("model", {MODEL: "digits/other.safetensors"}),
    Good("prefix", {PREFIX: "others/{round}/"}),
    Good("key", {KEY: "others/{round}.safetensors"}),
    Good("method", {"spec.template.aggregation": {"method": "FedMedian", "weighting": "Uniform"}}),
    Good("buffers", {"spec.template.aggregation.buffers": ["*.mean"]}),
    Good("content", {"spec.template.updates.content": "Deltas"}),
    Good("tensors", {"spec.template.updates.tensors": {"exclude": ["head.*"]}}),
]
