"""A sampled series with an evaluator, for any runner of ``member_scenario``.

North runs the last release.
"""

import json
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import safetensors.numpy
from support.earlier_release import ROOT, export
from support.environment import without_aws
from support.member_scenario import MODEL, PATIENCE, POINTER

from gradsharding._shared.documents.evaluation import read_record

_SITE = """
import json, sys
source, name, step = sys.argv[1:]
sys.path[:0] = [f"{source}/operator", f"{source}/reducer_image"]
from gradsharding import client
assert client.__file__.startswith(source)

trained = []
with client.Federation(urls=f"{name}.json", state_dir=name) as site:
    while True:
        pointer = site.wait(poll_seconds=0.2)
        site.download(f"{name}.safetensors")
        weights = client.load(f"{name}.safetensors")["w"]
        if name == "lab":
            site.submit_evaluation({"value": float(weights[0])})
        elif not pointer.has_ended:
            site.upload({"w": weights + float(step)}, num_examples=1)
            trained.append(pointer.round)
        if pointer.has_ended:
            break
print(json.dumps({"trained": trained, "final": float(weights[0])}))
"""
_STEPS = {"north": 1, "south": 10, "lab": 0}
_SEED = 9
"""It samples south, north and south, so north waits both before and after its round."""


def play(runner, bucket, folder):
    earlier = export(folder / "release", "operator", "reducer_image")
    bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": np.zeros(4, np.float32)}))
    runner.changes = {"sampling": {"count": 1, "seed": _SEED}, "evaluation": {}}
    runner.apply(["north", "south", {"name": "lab", "role": "Evaluator"}], 3, minCount=1)
    with ExitStack() as stack:
        sites = {}
        for name, step in _STEPS.items():
            runner.invite(name, folder / f"{name}.json", 3600)
            source = earlier if name == "north" else ROOT
            command = [sys.executable, "-c", _SITE, str(source), name, str(step)]
            site = subprocess.Popen(command, cwd=folder, env=without_aws(), stdout=subprocess.PIPE)
            sites[name] = stack.enter_context(site)
            stack.callback(site.kill)
        runner.start()
        runner.wait_until_finished()
        for name, trained in {"north": [2], "south": [1, 3], "lab": []}.items():
            output, _ = sites[name].communicate(timeout=PATIENCE)
            assert json.loads(output) == {"trained": trained, "final": 21}

    for number, name in enumerate(["south", "north", "south"], 1):
        manifest = json.loads(bucket.get(f"{MODEL.format(round=number)}.manifest.json"))
        assert manifest["members"] == [name]
    records = [read_record(bucket, POINTER, number) for number in range(4)]
    assert [record.sites["lab"].metrics["value"] for record in records] == [0, 10, 11, 21]
