"""The CloudFormation template passes AWS's linter."""

import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).parents[5] / "docs"
TEMPLATE = DOCS / "lambda/stack.yaml"


def test_template_passes_cfn_lint():
    cfn_lint = Path(sys.executable).with_name("cfn-lint")
    command = [cfn_lint, TEMPLATE, "--include-checks", "I", "--regions", "eu-central-1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
