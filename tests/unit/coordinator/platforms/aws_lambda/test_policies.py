"""The documented IAM policies grant exactly the required permissions."""

import json
import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[5] / "docs"
POLICIES = {
    path.stem: json.loads(path.read_text())
    for path in (DOCS / "lambda" / "policies").glob("*.json")
}
FUNCTION = "arn:aws:lambda:eu-central-1:123456789012:function:gradsharding-reducer"


def statements(name):
    return POLICIES[name]["Statement"]


def as_list(value):
    return [value] if isinstance(value, str) else value


def actions(name):
    return {action for statement in statements(name) for action in as_list(statement["Action"])}


def resources(name):
    return {
        resource for statement in statements(name) for resource in as_list(statement["Resource"])
    }


@pytest.mark.parametrize("name", POLICIES)
def test_policy_has_no_wildcard_action(name):
    assert POLICIES[name]["Version"] == "2012-10-17"
    assert {statement["Effect"] for statement in statements(name)} == {"Allow"}
    assert not [action for action in actions(name) if "*" in action]
    if name != "trust":
        assert not [
            resource
            for resource in resources(name)
            if re.match(r"\*|arn:aws:[a-z0-9]+:[^:]*:[^:]*:\*", resource)
        ]


def test_execution_role_only_writes_logs():
    assert actions("execution") == {
        "logs:CreateLogGroup",
        "logs:CreateLogStream",
        "logs:PutLogEvents",
    }
    log = "arn:aws:logs:eu-central-1:123456789012:log-group:/aws/lambda/gradsharding-reducer"
    assert resources("execution") == {log, f"{log}:*"}
    assert statements("trust")[0]["Principal"] == {"Service": "lambda.amazonaws.com"}
    assert actions("trust") == {"sts:AssumeRole"}


def test_operator_policy_covers_only_the_reducer():
    assert actions("operator") == {"lambda:InvokeFunction", "lambda:GetFunctionConfiguration"}
    assert resources("operator") == {FUNCTION}


def test_store_policy_allows_kms_only_through_s3_for_its_bucket():
    (kms,) = (one for one in statements("store") if one["Resource"].startswith("arn:aws:kms:"))
    assert set(kms["Action"]) == {"kms:GenerateDataKey", "kms:Decrypt"}
    assert {action for action in actions("store") if action.startswith("kms:")} == set(
        kms["Action"]
    )
    assert kms["Condition"]["StringEquals"] == {"kms:ViaService": "s3.eu-central-1.amazonaws.com"}
    # The context is the bucket's ARN with S3 Bucket Keys, and the object's ARN without.
    contexts = kms["Condition"]["StringLike"]["kms:EncryptionContext:aws:s3:arn"]
    assert set(contexts) == resources("store") - {kms["Resource"]}


def test_deploy_policy_matches_api_calls():
    source = (
        DOCS.parent
        / "operator"
        / "gradsharding"
        / "_coordinator"
        / "platforms"
        / "aws_lambda"
        / "deployment.py"
    ).read_text()
    calls = set(re.findall(r"self\._client\.([a-z_]+)\(", source))
    assert calls
    needed = {"lambda:" + "".join(word.capitalize() for word in call.split("_")) for call in calls}
    assert actions("deploy") == needed | {"iam:PassRole"}
    (pass_role,) = (
        statement for statement in statements("deploy") if statement["Action"] == "iam:PassRole"
    )
    assert pass_role["Condition"] == {
        "StringEquals": {"iam:PassedToService": "lambda.amazonaws.com"}
    }
    assert resources("deploy") == {FUNCTION, "arn:aws:iam::123456789012:role/gradsharding-reducer"}


def test_guide_variables_are_safe_in_zsh():
    """In zsh, ``$ACCOUNT:role`` applies the modifier ``:r``, and gives ``123456789012ole``."""
    assert re.findall(r"\$\w+:[A-Za-z&]\S*", (DOCS / "guides/lambda.md").read_text()) == []


def test_guide_mentions_every_policy():
    page = (DOCS / "guides/lambda.md").read_text()
    assert {name for name in POLICIES if f"lambda/policies/{name}.json" in page} == set(POLICIES)
