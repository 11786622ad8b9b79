"""Say where a field belongs that a user has put in the wrong section."""

# Names with several homes, such as key and deadlineSeconds, are left out. suspend and rounds have
# two as well, but a user who misplaces them means the outer one.
SERIES_FIELDS = {
    "spec": (
        "rounds", "firstRound", "initialModel", "compression", "evaluation", "onRoundFailure",
        "retries", "history", "best", "trainerSettings", "discardedRounds", "retention", "pointer",
        "template", "sampling", "maxRequestMiB", "onSilentMembers",
    ),
    "spec.best": ("metric", "mode", "patience"),
    "spec.evaluation": ("scorers",),
    "spec.lateUpdates": ("maxStaleness", "exponent"),
    "spec.members[]": ("role", "publicKey", "weight"),
    "spec.sampling": ("count", "seed"),
    "spec.secureAggregation": ("threshold", "range", "modelDigest", "id"),
}  # fmt: skip

COMMON_FIELDS = ("suspend", "members", "lateUpdates", "secureAggregation")
"""Directly under ``spec``, in both a round and a series."""

ROUND_FIELDS = {
    "spec": (
        "store", "updates", "aggregation", "output", "function", "activeDeadlineSeconds",
        "ttlSecondsAfterFinished",
    ),
    "spec.store": (
        "endpoint", "publicEndpoint", "addressingStyle", "credentialsSecretName", "caSecretName",
    ),
    "spec.updates": (
        "minCount", "maxCount", "selection", "maxNumExamples", "content", "tensors", "metrics",
        "model",
    ),
    "spec.updates.tensors": ("include", "exclude"),
    "spec.aggregation": (
        "method", "beta", "byzantine", "serverLearningRate", "serverMomentum", "nesterov", "beta1",
        "beta2", "tau", "weighting", "maxWeightShare", "clipping", "noise", "buffers",
        "invalidUpdatePolicy", "custom", "keep", "base", "state", "weights",
    ),
    "spec.aggregation.custom": ("file", "sha256", "needs", "parameters"),
    "spec.aggregation.clipping": ("maxNorm",),
    "spec.aggregation.noise": ("multiplier",),
    "spec.output": ("configFrom", "statePrefix", "split", "patch"),
    "spec.function": (
        "platform", "memoryMiB", "timeoutSeconds", "backoffLimit", "maxConcurrency", "shards",
        "lambda",
    ),
    "spec.function.lambda": ("functionName",),
}  # fmt: skip

_NOT_IN_TEMPLATES = ("base", "state", "model", "ttlSecondsAfterFinished", "split", "patch")


def home_of(name: object) -> str | None:
    """Describe the place of the field with this name, or return None if it has no single one."""
    if name in COMMON_FIELDS:
        return f"spec.{name}"
    for section, names in SERIES_FIELDS.items():
        if name in names:
            return f"{section}.{name} in a series"
    for section, names in ROUND_FIELDS.items():
        if name in names and name in _NOT_IN_TEMPLATES:
            return f"{section}.{name} in a round, and a series does not take it"
        if name in names:
            in_template = section.replace("spec", "spec.template", 1)
            return f"{in_template}.{name} in a series, or {section}.{name} in a round"
    return None
