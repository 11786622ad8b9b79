"""Every reason code, with its meaning and fix.

``make generate`` writes the tables in
docs/reference/conditions.md and docs/reference/manifest.md from this file.
"""

from enum import StrEnum
from typing import Self

from gradsharding.errors.reason.row import (
    Group,
    Row,
    aws_lambda,
    blocked,
    command,
    condition,
    deployment,
    error,
    event,
    failure,
    knative,
    local,
    phase,
    series,
    success,
    verification,
)


class Reason(StrEnum):
    """A reason code, shared by conditions, Events, ``--json``, metrics and stored documents."""

    rows: tuple[Row, ...]
    """Its documentation in each group where it appears, starting with the primary group."""

    def __new__(cls, word: str, *rows: Row) -> Self:
        """Create a member whose value is its code."""
        member = str.__new__(cls, word)
        member._value_ = word
        member.rows = rows
        return member

    @property
    def group(self) -> Group:
        """The primary group."""
        return self.rows[0].group

    @property
    def meaning(self) -> str:
        """The reason's meaning in its primary group."""
        return self.rows[0].meaning

    @property
    def remedy(self) -> str:
        """The suggested fix in its primary group. Empty if no action is needed."""
        return self.rows[0].remedy

    # fmt: off

    # Conditions other than Succeeded

    QUORUM_MET = "QuorumMet", condition("Collected=True", "Enough updates have been accepted.")
    COLLECTING = (
        "Collecting",
        phase("The round is waiting for updates. The message gives the count and the deadline."),
        condition("Collected=False", "There are not enough updates yet."),
        series("Unknown", "The current round is waiting for updates."))
    PLAN_STORED = "PlanStored", condition("Planned=True", "The round has chosen its updates.")
    NO_PLAN_YET = "NoPlanYet", condition("Planned=False", "The round is still collecting.")
    ALL_SHARDS_DONE = "AllShardsDone", condition(
        "Reduced=True", "Every shard of the current plan is complete.")
    SHARDS_MISSING = "ShardsMissing", condition(
        "Reduced=False", "Some shards are incomplete, or run again without an excluded update.")
    ROUND_ENDED = "RoundEnded", condition(
        "Collected=False, Planned=False, Reduced=False", "The round ended before this stage.")
    SUSPENDED = (
        "Suspended",
        condition("Suspended=True", "No new invocations start."),
        phase("`spec.suspend` is true. Running invocations finish, and their results are kept.",
              "Set it to false."),
        series("Unknown", "`spec.suspend` is true, so no round starts.", "Set it to false."))
    RESUMED = "Resumed", condition(
        "Suspended=False",
        "The round was suspended earlier. Its deadline for updates has restarted.")

    # Running rounds and series

    REDUCING = "Reducing", phase("Reducers are processing the shards.")
    COMPLETING = "Completing", phase("The store is joining the shards into the model.")
    ENDING = "Ending", phase("The round is writing its manifest and cleaning up.")

    AGGREGATING = "Aggregating", series(
        "Unknown", "The current round is aggregating and accepts no more updates.")
    EVALUATING = "Evaluating", series(
        "Unknown", "All rounds have ended, and the series waits for the final model's scores.")
    MODEL_MISSING = "ModelMissing", series(
        "Unknown", "The model that the next round starts from does not exist.",
        "Upload it to `spec.initialModel.key`, or restore the previous round's output.")
    MEMBERS_EXPIRED = "MembersExpired", series(
        "Unknown", "The round waits, because the invitations of too many members have expired.",
        "Run `gradsharding invite` for each member in `status.expired`, and send it the new file.")
    POINTER_TAKEN = "PointerTaken", series(
        "Unknown", "The key in `spec.pointer` is in use: by another object or series, by a "
        "[copy of this series](series-behavior.md#copies) in another namespace, or by a second "
        "operator or `run` that has reached a later round.",
        "Choose another key, delete the object or the copy, or stop one process.")
    NAME_TAKEN = "NameTaken", series(
        "Unknown", "An AggregationRound that this series does not own has the next round's name.",
        "Delete that round, or rename the series.")
    API_REQUEST_FAILED = "ApiRequestFailed", series(
        "Unknown", "A request to the Kubernetes API keeps failing, as with a broken admission webhook.",
        "Fix the cause that the message quotes. The series retries by itself.")
    FINISHED = "Finished", series(
        "True", "The final round is done, or `spec.best.patience` ended the series early.")
    ROUND_FAILED = "RoundFailed", series(
        "False", "A round failed and will not be retried or skipped.",
        "Fix the cause and delete that AggregationRound, or change `spec.onRoundFailure`.")
    NO_SCORES = "NoScores", series(
        "False", "A series with `rounds: 0` only scores its model, and no valid score arrived in "
        "time.",
        "Let the sites score it: the series succeeds at most 30 minutes later.")

    AWAITING_SERIES = "AwaitingSeries", blocked(
        "The series that owns the round is missing, as after a partial restore.",
        "Restore the series, which replaces the round, or delete the round.")
    AWAITING_SAMPLE = "AwaitingSample", blocked(
        "With `sampling`: the chosen sites sent fewer than `minCount` updates, so the series is "
        "about to add more sites to the round.",
        "If this lasts, check the status of the series.")
    MEMBERS_SILENT = "MembersSilent", blocked(
        "The round lacked `minCount` updates at its deadline, because sites have sent nothing. "
        "With `onSilentMembers: Wait`, it keeps its updates and gets a new deadline.",
        "Check those sites, or [end the wait](series-behavior.md#silent-members).")
    SECRET_UNUSABLE = "SecretUnusable", blocked(
        "A Secret is missing, lacks a required key, or is not readable by the operator.",
        "Fix the Secret named in the message.")
    ENDPOINT_REFUSED = "EndpointRefused", blocked(
        "The store endpoint is not in the operator's allowlist, or resolves to a forbidden address.",
        "Use the endpoint that the message suggests, or add yours to "
        "`GRADSHARDING_ALLOWED_ENDPOINTS` (Helm: `allowedEndpoints`).")
    STORE_UNSUPPORTED = (
        "StoreUnsupported",
        blocked("The store's conditional PUTs are not atomic, so two processes could both commit "
                "a round. Or the coordinator has new credentials, whose presigned URLs would let "
                "sites reach each other's objects.",
                "Use AWS S3, SeaweedFS 4.47 or later, or MinIO with one server pool and "
                "[our policy](../guides/stores.md#on-minio)."),
        error(4, "The store lacks a required feature.", "Run `gradsharding doctor`."))
    TOO_MANY_OBJECTS = (
        "TooManyObjects",
        blocked("`updates.prefix` contains more than 50,000 objects of any type.",
                "Use one prefix per round, and expire old updates with a lifecycle rule."),
        error(4, "The prefix contains too many objects.", "Use one prefix per round."))
    STORE_UNREACHABLE = (
        "StoreUnreachable",
        blocked("Requests to the store, from the operator or the functions, fail with connection "
                "errors, timeouts or 5xx responses.",
                "Check the endpoint, the network policies and the store's health."),
        error(4, "The store is unreachable.", "Check the endpoint and the store's health."))
    FUNCTIONS_NOT_STARTING = (
        "FunctionsNotStarting",
        blocked("No function pod can be created, scheduled or started, or the Lambda function is "
                "not ready.",
                "Fix the [cause](../guides/troubleshooting.md) given in the message."),
        failure("No function could start for 10 minutes (Helm: `functions.startSeconds`).",
                "Fix the [cause](../guides/troubleshooting.md) given in the message."))
    PULL_SECRET_MISSING = (
        "PullSecretMissing",
        blocked("An image pull secret for Knative function pods is missing from the round's "
                "namespace.",
                "Create it, or remove it from `GRADSHARDING_FUNCTION_PULL_SECRETS`."),
        knative("An image pull secret was missing for 10 minutes (Helm: `functions.startSeconds`).",
                "Create the Secret named in the message."))

    UPDATES_REJECTED = "UpdatesRejected", event(
        "The round has left out invalid updates.",
        "The message names one. `gradsharding plan` and the manifest list them all.")
    NODE_LOST = "NodeLost", event(
        "A node with function pods stopped responding, so unfinished shards are retried.",
        "Check the node that the message names, unless it was a spot node.")
    RETRYING = "Retrying", event(
        "An invocation failed, timed out or was throttled, and its shard is retried.",
        "See the error in the message if this happens often.")
    STARTED = "Started", event("A series has started.")
    WENT_BACK = "WentBack", event(
        "A series has gone back to an earlier model, because of `spec.discardedRounds`.")
    CLEANUP_INCOMPLETE = "CleanupIncomplete", event(
        "A deleted round left working objects in the store.",
        "Delete the prefix named in the message.")

    # Finished rounds

    SUCCEEDED = "Succeeded", success("The output and its manifest have been written.")
    ALREADY_COMMITTED = "AlreadyCommitted", success(
        "An identical round already succeeded and no update is new or changed. Its output is kept.")

    QUORUM_NOT_MET = "QuorumNotMet", failure(
        "Fewer than `minCount` updates were usable at the deadline, or remained after invalid ones "
        "were excluded.",
        "`gradsharding plan` lists the rejected updates.")
    PROTOCOL_FAILED = "ProtocolFailed", failure(
        "With `secureAggregation`: the protocol's stored messages are damaged or belong to other "
        "members or another round, a site sent wrong data for removing the masks, or the round has "
        "failed before.",
        "Continue with the next round: a secure round never runs again. If it recurs, check who "
        "can write to the bucket, and the member that the message names.")
    LAYOUTS_DISAGREE = "LayoutsDisagree", failure(
        "At the deadline, no layout (tensor names, shapes and dtypes) was shared by more than half "
        "of the updates. Floating-point dtypes may differ.",
        "Delete the incorrect updates.")
    INVALID_UPDATE = "InvalidUpdate", failure(
        "An update is invalid, changed or deleted, and `invalidUpdatePolicy` is `Fail`. Or the "
        "method `ModularSum`, which needs every update, would leave one out.",
        "Delete the update, or use `Exclude`. For `ModularSum`, set `maxCount` to the number of clients.")
    BOOL_DISAGREES = "BoolDisagrees", failure(
        "A boolean tensor differs between updates.",
        "Send the same values from every client, or omit the tensor.")
    QUANTIZED_DISAGREES = "QuantizedDisagrees", failure(
        "Quantized weights and identifiers (`indices`, `ids` or `classes_`) cannot be averaged, "
        "and no majority of the updates agrees on them.",
        "Keep quantized weights frozen and train adapters, or dequantize them before saving. "
        "Give all sites the same identifiers, or exclude them.")
    OVERFLOW = "Overflow", failure(
        "A sum of F64 values overflowed.", "Scale the updates down, or send F32.")
    OUTPUT_EXISTS = (
        "OutputExists",
        failure("The key of the model, or of another output, already holds a different object.",
                "Delete the object, or choose another key."),
        series("Unknown", "Another round has written, or started to write, a round's output.",
               "Let the round named in the message finish, or delete its output."))
    DEADLINE_EXCEEDED = "DeadlineExceeded", failure(
        "The round exceeded `activeDeadlineSeconds`.",
        "Increase it, or fix the last problem, which the message reports.")
    DELETED = "Deleted", failure("The resource was deleted before the round finished.")
    INVALID_SPEC = (
        "InvalidSpec",
        failure("The resource violates a rule that the API server did not enforce, for example "
                "because the CRD is outdated.",
                "Fix the field named in the message, and upgrade the CRD."),
        series("False or Unknown",
               "The series or its next round violates a rule that an outdated CRD did not "
               "enforce, or a quota or admission policy rejects the round.",
               "Upgrade the CRDs, or follow the message."))
    INCOMPATIBLE_RELEASE = "IncompatibleRelease", failure(
        "A stored document of the round was written by a later release, or is damaged.",
        "Upgrade to that release, or delete the objects named in the message.")
    MEMORY_TOO_SMALL = "MemoryTooSmall", failure(
        "A function has too little memory for even one part of the model, or too little CPU, which "
        "depends on memory, to process it in time.",
        "Increase `memoryMiB`.")
    METHOD_NEEDS_MEMORY = "MethodNeedsMemory", failure(
        "A function has too little memory for the [method](../concepts/methods.md), such as a "
        "median of many updates, or for [compression](limits.md#patches).",
        "Increase `memoryMiB` or `timeoutSeconds`, or use fewer updates.")
    BASE_UNUSABLE = "BaseUnusable", failure(
        "The `aggregation.base` model is missing, unreadable, changed during the round, has "
        "invalid values, is a compressed update or patch, or has no tensor that `updates.tensors` "
        "selects. Or `output.configFrom` has no `config.json` or similar file.",
        "Fix the object named in the message.")
    STATE_UNUSABLE = "StateUnusable", failure(
        "A file under `aggregation.state` is missing, unreadable, invalid, changed during the "
        "round, or belongs to another model.",
        "Fix the file, or remove `state` to start from zeros.")
    DIVERGED = "Diverged", failure(
        "A value of the new model, of the optimizer's state or of a compressed step overflows its "
        "dtype.",
        "Lower `serverLearningRate`, clip the updates, or store the model in a wider dtype.")
    CUSTOM_METHOD_FAILED = "CustomMethodFailed", failure(
        "Your [own function](custom-methods.md#mistakes) raised an exception, returned a wrong "
        "shape or NaN, let one weight's result depend on other weights, or ran out of memory. The "
        "updates are kept, and a series does not skip the round.",
        "[Fix the function](custom-methods.md#after-a-failure), and run the round again.")
    CUSTOM_METHOD_UNAVAILABLE = "CustomMethodUnavailable", failure(
        "The reducer lacks the file that `aggregation.custom` names, or its digest differs. A "
        "series waits for the file.",
        "[Add the file](custom-methods.md#where-the-code-runs) to the reducer, or update "
        "`custom.sha256`.")
    METHOD_REFUSES_DTYPE = "MethodRefusesDtype", failure(
        "The [method](../concepts/methods.md) does not support a tensor's dtype, such as floats "
        "in `ModularSum`.",
        "Send a dtype listed in the message, or choose another method.")
    MODEL_TOO_LARGE = "ModelTooLarge", failure(
        "A part of the model fits neither in a function's memory nor, within the timeout, in a "
        "temporary file. Or an output would exceed a [limit](limits.md#model-size) on its parts or "
        "its header.",
        "Increase `memoryMiB` or `timeoutSeconds`, or aggregate fewer tensors.")
    TIMEOUT_TOO_SHORT = "TimeoutTooShort", failure(
        "Reading one part of every update would take more than half of `timeoutSeconds`.",
        "Increase it, or use fewer updates.")
    TASK_TOO_LARGE = "TaskTooLarge", failure(
        "The request to a function, which lists all that it must read, exceeds 5 MiB as sent or "
        "16 MiB unpacked. Or the round's plan exceeds 60 MiB.",
        "Lower `maxCount`, raise `shards`, shorten the updates' keys, or use one tensor order on "
        "all clients.")
    OUT_OF_MEMORY = (
        "OutOfMemory",
        failure("Functions run out of memory even with the smallest reads.",
                "Increase `memoryMiB`, or another memory limit that the message names."),
        event("A function ran out of memory, and its shard is retried with smaller reads.",
              "Increase `memoryMiB` if this happens often."))
    FUNCTION_TIMED_OUT = "FunctionTimedOut", failure(
        "A shard's invocations timed out without progress more often than `backoffLimit` allows.",
        "Increase `timeoutSeconds`, or the ingress's timeout if the message names it, and check "
        "the store's throughput.")
    FUNCTION_FAILED = "FunctionFailed", failure(
        "A shard's invocations failed more often than `backoffLimit` allows.",
        "See the last error in the message.")
    FUNCTION_OUTDATED = "FunctionOutdated", failure(
        "The function's reducer is from an earlier release and cannot run this round.",
        "Update the function.")
    DISK_UNUSABLE = "DiskUnusable", failure(
        "The round's parts do not fit in a function's memory, and the disk for its temporary "
        "files is full, read-only or missing. A series waits for a repair.",
        "Provide the disk space, or increase `memoryMiB`.")
    NO_PROGRESS = "NoProgress", failure(
        "No part finished for `timeoutSeconds` plus 10 minutes while the platform was throttled or "
        "unreachable.",
        "Check quotas and node capacity.")
    STORE_DENIED = (
        "StoreDenied",
        blocked("The store rejects requests: bad credentials, a missing bucket or no permission, "
                "or it is full or read-only.",
                "See the store's error code in the message."),
        failure("The store rejected the functions' presigned URLs, even after they were renewed.",
                "Check permissions to GET updates and PUT the output, and check for clock skew."))
    UPLOAD_LOST = "UploadLost", failure(
        "The store discarded or failed to complete the multipart upload three times.",
        "Check the store's log. Look for a lifecycle rule or `stale_uploads_expiry` shorter than "
        "the round, or another writer to the key.")
    PARTS_REJECTED = "PartsRejected", failure(
        "The store keeps refusing to join parts that it has accepted. Or it requires parts of "
        "equal size, which this model does not allow.",
        "Check the store's log and `parts-unequal` in `gradsharding doctor`.")

    # Knative

    RUNTIME_UNAVAILABLE = "RuntimeUnavailable", knative(
        "Knative Serving is not installed.",
        "Install it. Check with `kubectl get crd services.serving.knative.dev`.")
    FORBIDDEN = "Forbidden", knative(
        "The operator lacks permission to manage Knative Services in this namespace.",
        "Grant it the chart's Role.")
    TIMEOUT_NOT_ALLOWED = "TimeoutNotAllowed", knative(
        "`timeoutSeconds` exceeds Knative's limit.",
        "Lower it, or raise `max-revision-timeout-seconds` in `config-defaults` (with the Knative "
        "Operator: in `spec.config`).")
    FEATURE_DISABLED = "FeatureDisabled", knative(
        "A setting of function pods, or their volume for temporary files, needs a Knative feature "
        "that is disabled.",
        "Enable the `config-features` flag named in the message (with the Knative Operator: in "
        "`spec.config`).")
    FUNCTION_REJECTED = "FunctionRejected", knative(
        "Knative or an admission policy rejected the Service.",
        "See the error in the message. Satisfy a policy, or exempt the namespace from it.")

    # AWS Lambda

    FUNCTION_NOT_ALLOWED = "FunctionNotAllowed", aws_lambda(
        "The operator does not allow rounds to invoke this function.",
        "Add it to `GRADSHARDING_LAMBDA_FUNCTIONS` (Helm: `lambda.functions`), or use another.")
    FUNCTION_NOT_FOUND = "FunctionNotFound", aws_lambda(
        "The function does not exist in this region.", "Check the name and region, or deploy it.")
    FUNCTION_NOT_READY = "FunctionNotReady", aws_lambda(
        "The function's creation or last update failed, or Lambda cannot start it.",
        "See Lambda's error in the message.")
    FUNCTION_TOO_SMALL = "FunctionTooSmall", aws_lambda(
        "The function has less memory or a shorter timeout than the round specifies, or too "
        "little ephemeral storage for the round's temporary files.",
        "Run the command in the message.")
    ORIGIN_NOT_ALLOWED = "OriginNotAllowed", aws_lambda(
        "The function is not allowed to connect to the round's store.",
        "Run the command in the message.")
    ACCESS_DENIED = "AccessDenied", aws_lambda(
        "The AWS credentials lack a permission.", "Grant the permission named in the message.")
    CREDENTIALS_MISSING = "CredentialsMissing", aws_lambda(
        "No AWS credentials were found for Lambda.", "Configure a source listed in the message.")
    CREDENTIALS_EXPIRED = "CredentialsExpired", aws_lambda(
        "The AWS credentials for Lambda have expired.", "Refresh them.")
    CREDENTIALS_REFUSED = "CredentialsRefused", aws_lambda(
        "AWS rejected the credentials for Lambda.",
        "Check the access key, the secret key and the system clock.")
    REGION_MISSING = "RegionMissing", aws_lambda(
        "No AWS region is configured.", "Set `spec.function.lambda.region`.")
    PLATFORM_UNAVAILABLE = (
        "PlatformUnavailable",
        aws_lambda("boto3 is not installed. The operator image includes it.",
                   "Run `pip install '.[lambda]'` in a checkout."),
        knative("The round is running outside a cluster, for example with `gradsharding run`.",
                "Apply it to a cluster that runs the operator."))

    # Local reducer processes

    NO_MEMORY_CAP = "NoMemoryCap", local(
        "The kernel does not enforce the memory limit.", "Run on Linux.")
    REDUCER_UNUSABLE = "ReducerUnusable", local(
        "A reducer cannot start within the memory limit.", "See its output in the message.")

    # Command results and errors

    PLANNED = (
        "Planned",
        command("`plan`", "A round could start with the current updates."),
        event("Collection has ended. The message gives the numbers of updates and shards."))
    NO_QUORUM_YET = "NoQuorumYet", command("`plan`", "There are not enough usable updates yet.")
    BUILT = "Built", command("`lambda package`", "The zip file was written.")
    CREATED = "Created", command("`lambda deploy`", "The function was created.")
    UPDATED = "Updated", command("`lambda deploy`", "The function was updated; see `changes`.")
    UNCHANGED = "Unchanged", command("`lambda deploy`", "The function was already up to date.")
    REMOVED = "Removed", command("`lambda remove`", "The function was deleted.")
    ABSENT = "Absent", command("`lambda remove`", "The function did not exist.")

    INVALID_MANIFEST = "InvalidManifest", error(
        2, "The resource file is invalid.", "Fix the field named in the message.")
    INVALID_SETTINGS = "InvalidSettings", error(
        2, "A setting is missing or malformed.", "Fix the setting named in the message.")
    INVALID_USAGE = "InvalidUsage", error(2, "The command line is invalid.", "See `--help`.")
    UPDATE_REJECTED = "UpdateRejected", error(
        2, "The update is invalid and was not uploaded.", "Fix the cause given in the message.")
    STORE_REFUSED = "StoreRefused", error(
        4, "The store rejected a request: bad credentials, a missing bucket or no permission.",
        "See the store's error code in the message.")
    OBJECT_GONE = "ObjectGone", error(
        4, "An object was deleted or replaced while being read.", "Run the command again.")
    MEMBER_REMOVED = "MemberRemoved", error(
        5, "The member was removed from the series, or its invitation was replaced.",
        "Ask the coordinator for a new invitation.")
    MACHINE_TROUBLE = "MachineTrouble", error(
        3, "A local error occurred, such as a full disk, a denied permission or low memory.",
        "Fix the cause given in the message.")
    INTERRUPTED = "Interrupted", error(
        130, "The command received Ctrl-C or SIGTERM.", "Run it again to resume.")
    INTERNAL_ERROR = "InternalError", error(
        1, "GradsSharding has a bug.", "Run again with `--debug` and report it.")
    WRONG_BITS = "WrongBits", error(
        3, "The result of `gradsharding demo` differs from the NumPy reference.", "Report a bug.")

    ROLE_MISSING = "RoleMissing", deployment(
        "Creating a function requires an execution role.", "Pass `--role ARN`.")
    ROLE_UNUSABLE = "RoleUnusable", deployment(
        "Lambda cannot assume the role.", "See Lambda's error in the message.")
    ORIGINS_MISSING = "OriginsMissing", deployment(
        "A new function needs `--allow-origin`, the store that it may connect to.",
        "Pass the option named in the message.")
    SETTING_REFUSED = "SettingRefused", deployment(
        "Lambda rejected a setting.", "See Lambda's error in the message.")
    NOT_A_REDUCER = "NotAReducer", deployment(
        "The name belongs to an unrelated function, or to one deployed from an image.",
        "Choose another name.")
    LAMBDA_UNREACHABLE = "LambdaUnreachable", deployment(
        "The Lambda API returned no usable response.", "See the last error in the message.")
    WHEELS_UNAVAILABLE = "WheelsUnavailable", deployment(
        "The NumPy wheels could not be downloaded.", "See pip's output in the message.")
    PACKAGE_TOO_LARGE = "PackageTooLarge", deployment(
        "The zip file exceeds Lambda's direct upload limit.", "See both sizes in the message.")
    DIRECTORY_UNUSABLE = "DirectoryUnusable", deployment(
        "The zip file could not be written.", "Fix the path named in the message.")

    # Verification

    EQUAL = "Equal", verification("The output, or its sample, is bit-identical to the reference.")
    DIFFERENT = "Different", verification("The output differs. The message names the first element.")
    NO_MANIFEST = "NoManifest", verification("The round is unfinished or its manifest was deleted.")
    MANIFEST_UNREADABLE = "ManifestUnreadable", verification("The manifest is damaged or edited.")
    METHOD_UNKNOWN = "MethodUnknown", verification(
        "A later release computed the output with a method that this release lacks.")
    NOISE_SECRET_NEEDED = "NoiseSecretNeeded", verification(
        "The round added noise, and `GRADSHARDING_NOISE_SECRET` does not contain its secret.")
    NO_OUTPUT = "NoOutput", verification("The output was deleted.")
    FOREIGN_OUTPUT = "ForeignOutput", verification(
        "The output was replaced: it does not reference the manifest's plan.")
    OUTPUT_CHANGED = "OutputChanged", verification(
        "The output was replaced during verification. Run it again.")
    UPDATE_GONE = "UpdateGone", verification(
        "An update, or its pinned version, was deleted or overwritten. Keep updates for as long as "
        "you need to verify the round.")
    UPDATE_UNREADABLE = "UpdateUnreadable", verification(
        "An update has the recorded ETag but does not match the output's layout.")
    PRUNED = "Pruned", verification(
        "Retention deleted the round's updates, or the model and state that it started from. "
        "This is not a mismatch.")

    # fmt: on
