"""Shared fixtures. The package is built once, because a build needs a download."""

import sys
import zipfile

import pytest
from support.environment import callers_proxy
from support.lambda_platform import fake
from support.service_models import service_models_loaded_once

from gradsharding._coordinator.platforms.aws_lambda.package import Target, build

__all__ = ["fake", "service_models_loaded_once"]


@pytest.fixture(scope="session")
def package_here(tmp_path_factory):
    """The package for the running Python, which need not be a Lambda runtime."""
    with callers_proxy():
        return build(
            tmp_path_factory.mktemp("package"),
            Target(f"{sys.version_info.major}.{sys.version_info.minor}"),
        )


@pytest.fixture(scope="session")
def task_root(package_here, tmp_path_factory):
    """The unzipped package, as Lambda places it in /var/task."""
    root = tmp_path_factory.mktemp("task")
    with zipfile.ZipFile(package_here.path) as archive:
        archive.extractall(root)
    return root
