"""An NVFlare script tells the coordinator why it has ended."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import safetensors.numpy
from support.address_check import guarded_path
from support.live_run import PATIENCE, LiveRun
from support.member_series import UPDATES, members
from support.memory_store import MemoryStore
from support.series_kit import series
from support.stepped_series import initial_tensors

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.status_notice import SiteState, status_key
from gradsharding.api.series import parse_series

ROOT = Path(__file__).parents[3]
NVFLARE = ROOT / ".venv-nvflare"
MODEL = "digits/0/model.safetensors"
pytestmark = [
    pytest.mark.framework,
    pytest.mark.skipif(not (NVFLARE / "ready").exists(), reason="no NVFlare here: make nvflare"),
]
ENDINGS = {
    "flare.init(); flare.receive(); raise MemoryError": SiteState.OUT_OF_MEMORY,
    "with flare.init(): flare.receive(); raise ValueError": SiteState.FAILED,
    "flare.init(); flare.receive(); flare.shutdown()": SiteState.STOPPED,
}


def test_script_reports_each_end(tmp_path):
    template = {"updates": UPDATES | {"deadlineSeconds": 900}, "aggregation": {}}
    template["output"] = {"bucket": "federation", "key": "digits/{round}/model.safetensors"}
    names = members(["north", "south"])
    document = series(members=names, template=template, initialModel={"key": MODEL})
    invitation = tmp_path / "north.json"
    environment = os.environ | {
        "GRADSHARDING_INVITATION": str(invitation),
        "GRADSHARDING_STATE_DIR": str(tmp_path / "state"),
        "PYTHONPATH": guarded_path(ROOT / "operator", ROOT / "reducer_image"),
    }
    with (
        MemoryStore() as store,
        LiveRun(store.bucket("federation"), tmp_path, tuning=Tuning()) as run,
    ):
        bucket = run.bucket
        bucket.put(MODEL, safetensors.numpy.save(initial_tensors()))
        services = MemberServices(parse_series(document), bucket, bucket, bucket)
        issued = services.invite("north", 3600, False).invitation
        invitation.write_text(json.dumps(issued.to_document()))
        run.start(document).until_pointer("Collecting", 1)
        for statements, state in ENDINGS.items():
            script = f"import gradsharding.nvflare.client as flare\n{statements}"
            command = [NVFLARE / "bin/python", "-c", script]
            subprocess.run(command, cwd=tmp_path, env=environment, timeout=PATIENCE, check=False)
            assert bucket.get(status_key("digits/1/updates/", "north")) == state.body
