"""The CloudFormation template is valid, and agrees with the policy files and the docs."""

import json
import re
from pathlib import Path

import pytest
import yaml

from gradsharding._shared.store.endpoint import aws_endpoint, bucket_origin

DOCS = Path(__file__).parents[5] / "docs"
TEMPLATE = DOCS / "lambda/stack.yaml"

# Each differs from the example in the policy files, so that a hard-coded value shows.
VALUES = {
    "AWS::Partition": "aws-cn",
    "AWS::URLSuffix": "amazonaws.com.cn",
    "AWS::Region": "cn-north-1",
    "AWS::AccountId": "999988887777",
    "BucketName": "hospitals",
    "FunctionName": "gradsharding-other",
}
EXAMPLES = {
    "arn:aws:": "arn:aws-cn:",
    "eu-central-1": VALUES["AWS::Region"],
    "123456789012": VALUES["AWS::AccountId"],
    "federation": VALUES["BucketName"],
    "gradsharding-reducer": VALUES["FunctionName"],
}


def resolve(loader, function, node):
    """Evaluate an intrinsic function. Those that need a real stack give None."""
    if function == "Sub":
        return re.sub(r"\$\{(.+?)\}", lambda match: VALUES[match[1]], node.value)
    if function == "Ref":
        return VALUES.get(node.value)
    return None


@pytest.fixture(scope="module")
def template():
    class Loader(yaml.SafeLoader):
        pass

    Loader.add_multi_constructor("!", resolve)
    return yaml.load(TEMPLATE.read_text(), Loader)


def properties(template, resource):
    return template["Resources"][resource]["Properties"]


def filled_in(policy_file):
    text = policy_file.read_text()
    for example, value in EXAMPLES.items():
        text = text.replace(example, value)
    return json.loads(text)


def test_policies_equal_the_policy_files(template):
    role = properties(template, "Role")
    (execution,) = role["Policies"]
    documents = {
        "trust": role["AssumeRolePolicyDocument"],
        "execution": execution["PolicyDocument"],
    }
    for resource in template["Resources"].values():
        if resource["Type"] == "AWS::IAM::ManagedPolicy":
            policy = resource["Properties"]
            name = policy["ManagedPolicyName"].removeprefix("gradsharding-other-")
            documents[name] = policy["PolicyDocument"]
    files = (DOCS / "lambda/policies").glob("*.json")
    assert documents == {file.stem: filled_in(file) for file in files}
    assert "ManagedPolicyArns" not in role


def test_role_and_log_group_have_the_names_in_the_policies(template):
    assert properties(template, "Role")["RoleName"] == "gradsharding-other"
    assert properties(template, "LogGroup")["LogGroupName"] == "/aws/lambda/gradsharding-other"


def test_only_lifecycle_rule_is_the_documented_one_for_uploads(template):
    page = (DOCS / "reference/stores.md").read_text()
    documented = json.loads(re.search(r"--lifecycle-configuration '([^']+)'", page)[1])
    (rule,) = (rule for rule in documented["Rules"] if rule["ID"] == "uploads")
    # CloudFormation spells the ID differently, and needs no filter for the whole bucket.
    rule["Id"] = rule.pop("ID")
    assert rule.pop("Filter") == {"Prefix": ""}
    assert properties(template, "Bucket")["LifecycleConfiguration"] == {"Rules": [rule]}


def test_renamed_bucket_is_kept(template):
    assert template["Resources"]["Bucket"]["UpdateReplacePolicy"] == "Retain"


def test_bucket_is_created_last(template):
    resources = template["Resources"]
    assert set(resources["Bucket"]["DependsOn"]) == set(resources) - {"Bucket"}


def test_origin_is_the_one_that_rounds_use(template):
    endpoint = aws_endpoint(VALUES["AWS::Region"])
    assert template["Outputs"]["BucketOrigin"]["Value"] == bucket_origin(endpoint, "hospitals")


@pytest.mark.parametrize(
    ("parameter", "value", "is_accepted"),
    [
        ("BucketName", "federation-123456789012", True),
        ("BucketName", "models.example.org", False),
        ("BucketName", "federation-*", False),
        ("BucketName", "federation-", False),
        ("FunctionName", "gradsharding-reducer", True),
        ("FunctionName", "gradsharding-*", False),
        ("FunctionName", "gradsharding-reducer:live", False),
    ],
)
def test_names_are_validated(template, parameter, value, is_accepted):
    pattern = template["Parameters"][parameter]["AllowedPattern"]
    assert bool(re.fullmatch(pattern, value)) == is_accepted


def test_reference_names_every_parameter_and_output(template):
    page = (DOCS / "reference/lambda.md").read_text()
    names = [*template["Parameters"], *template["Outputs"]]
    assert [name for name in names if f"`{name}`" not in page] == []
