"""Members whose invitations the operator keeps in Secrets."""

import base64

from gradsharding._shared.documents.invitation import Invitation

TYPE = "gradsharding.dev/invitation"
KEY = "invitation.json"


def with_secrets(names):
    return [{"name": name, "secretName": f"for-{name}"} for name in names]


def empty_secret(name, **fields):
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": TYPE} | fields


def invitation_in(secret):
    content = secret.get("data", {}).get(KEY)
    return content and Invitation.from_json(base64.b64decode(content), KEY)
