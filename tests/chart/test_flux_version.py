"""Flux appends a digest to a chart's version. Marked ``cluster`` because it needs Helm."""

import re

import pytest
import yaml
from support.chart import CHART, IMAGES, flags, helm

pytestmark = pytest.mark.cluster

LABEL_VALUE = re.compile(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?")
SITE = {"image": {"repository": "r.example/site", "tag": "v1"}, "join": {"exec": "train"}}


@pytest.mark.parametrize("version", ["0.10.0+1f84cefa108d", "0.10.0+" + "a" * 42 + ".1f84cefa"])
@pytest.mark.parametrize(
    ("name", "values"), [("gradsharding", IMAGES), ("gradsharding-site", SITE)]
)
def test_labels_are_valid_with_build_metadata(tmp_path, name, values, version):
    helm("package", CHART.parent / name, "--version", version, "--destination", tmp_path)
    (package,) = tmp_path.iterdir()
    text = helm("template", "averager", package, "--kube-version=v1.34.4", *flags(values)).stdout
    objects = [found for found in yaml.load_all(text, yaml.CSafeLoader) if found]
    pods = [found["spec"]["template"] for found in objects if "template" in found.get("spec", {})]
    assert pods
    for labeled in (*objects, *pods):
        for value in labeled["metadata"].get("labels", {}).values():
            assert LABEL_VALUE.fullmatch(value), value
