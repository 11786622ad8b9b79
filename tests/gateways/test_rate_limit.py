"""A gateway's rate limit does not keep a round with many silent members from ending."""

import numpy as np
import yaml
from safetensors.numpy import save_file
from support.gateways.servers import Nginx

MEMBERS = ",".join(f"site-{number}" for number in range(1000))
RATE_LIMIT = {
    "    server {": "limit_req_zone $server_name zone=all:1m rate=100r/s; server {",
    "location / {": "location / { limit_req zone=all burst=100 nodelay;",
}


def test_overdue_round_of_a_thousand_members_ends(study):
    study.expose(Nginx, RATE_LIMIT)
    save_file({"w": np.zeros(4, np.float32)}, study.folder / "initial.safetensors")
    options = f"--members {MEMBERS} --rounds 1 --endpoint {study.gateway.endpoint}"
    study.at_coordinator(f"init initial.safetensors {study.location} {options}").succeed()
    file = study.folder / "series.yaml"
    series = yaml.safe_load(file.read_text())
    series["spec"] |= {"onSilentMembers": "Fail", "onRoundFailure": "Stop"}
    series["spec"]["template"]["updates"]["deadlineSeconds"] = 5
    file.write_text(yaml.safe_dump(series))

    runner = study.at_coordinator("run series.yaml")
    runner.wait_until(lambda: runner.has_printed("QuorumNotMet") or study.gateway.count(" 503 "))
    assert not study.gateway.count(" 503 ")
