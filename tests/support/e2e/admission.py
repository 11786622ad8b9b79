"""Admission policies that apply only in a test's own namespaces."""

from contextlib import contextmanager

from support.cluster import kubectl
from support.e2e.waiting import wait_for

MISSING_LABEL = "a cost center is required"
_WORKLOADS = ("pods", "deployments", "services", "aggregationrounds")


@contextmanager
def requiring(expression, message, namespaces, resources=("pods",)):
    """Deny new resources for which a CEL expression is false, as it must be for a plain pod."""
    name = namespaces[0]
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": name}}
    rule = {
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "operations": ["CREATE"],
        "resources": list(resources),
    }
    policy = {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": expression, "message": message}],
    }
    selector = {"key": "kubernetes.io/metadata.name", "operator": "In", "values": namespaces}
    binding = {
        "policyName": name,
        "validationActions": ["Deny"],
        "matchResources": {"namespaceSelector": {"matchExpressions": [selector]}},
    }
    specs = {"ValidatingAdmissionPolicy": policy, "ValidatingAdmissionPolicyBinding": binding}
    trial = ("-n", name, "run", "plain", "--image=none", "--dry-run=server")
    try:
        for kind, spec in specs.items():
            kubectl("apply", "-f", "-", document=head | {"kind": kind, "spec": spec})
        wait_for("the policy is enforced", lambda: message in kubectl(*trial, check=False).stderr)
        yield
    finally:
        kubectl("delete", ",".join(specs), name, "--ignore-not-found")


def requiring_label(label, namespaces):
    """Deny every new Pod, Deployment, Service and round that lacks a label."""
    expression = f"has(object.metadata.labels) && '{label}' in object.metadata.labels"
    return requiring(expression, MISSING_LABEL, namespaces, _WORKLOADS)
