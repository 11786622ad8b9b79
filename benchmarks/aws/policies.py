"""The IAM policies that ``lambda_real`` needs, for the functions' role and for the caller."""

import json

_NAMES = "gradsharding-bench-*"
_BUCKET = f"arn:aws:s3:::{_NAMES}"
_LOGS = f"arn:aws:logs:*:*:log-group:/aws/lambda/{_NAMES}"


def _policy(*statements: tuple[list[str], list[str]]) -> str:
    document = {
        "Version": "2012-10-17",
        "Statement": [
            {"Effect": "Allow", "Action": actions, "Resource": resources}
            for actions, resources in statements
        ],
    }
    return json.dumps(document, indent=2)


ROLE = _policy(
    (["s3:GetObject", "s3:PutObject"], [f"{_BUCKET}/*"]),
    (["logs:CreateLogGroup", "logs:CreateLogStream", "logs:PutLogEvents"], [_LOGS, f"{_LOGS}:*"]),
)
"""The paper's baseline and the published trees access the bucket through the role. The rest use presigned URLs."""

TRUST = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Allow",
                "Principal": {"Service": "lambda.amazonaws.com"},
                "Action": "sts:AssumeRole",
            }
        ],
    },
    indent=2,
)

USER = _policy(
    (
        [
            "lambda:CreateFunction",
            "lambda:DeleteFunction",
            "lambda:GetFunctionConfiguration",
            "lambda:InvokeFunction",
        ],
        [f"arn:aws:lambda:*:*:function:{_NAMES}"],
    ),
    (["lambda:ListFunctions"], ["*"]),
    (["iam:PassRole"], ["arn:aws:iam::*:role/gradsharding-bench"]),
    (["logs:DeleteLogGroup"], [_LOGS, f"{_LOGS}:*"]),
    (
        [
            "s3:CreateBucket",
            "s3:DeleteBucket",
            "s3:ListBucket",
            "s3:ListBucketMultipartUploads",
            "s3:GetObject",
            "s3:PutObject",
            "s3:DeleteObject",
            "s3:AbortMultipartUpload",
            "s3:ListMultipartUploadParts",
        ],
        [_BUCKET, f"{_BUCKET}/*"],
    ),
)
"""Only ``--remove`` needs lambda:ListFunctions."""

POLICIES = f"""# Trust policy of the functions' role, gradsharding-bench:
{TRUST}

# Permissions of the role:
{ROLE}

# Permissions of the user who runs the benchmark:
{USER}
"""
