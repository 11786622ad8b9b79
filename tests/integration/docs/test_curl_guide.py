"""Run the guide for a member that has only curl and jq."""

import re
import select
import shutil
import socket
import socketserver
import struct
import threading
import time
from contextlib import suppress

import pytest
from support.doc_pages import ROOT
from support.e2e.waiting import wait_for
from support.servers import ClosesConnections
from support.tutorials import run_page

from gradsharding.client import load

pytestmark = pytest.mark.server

PAGE = "docs/guides/curl.md"


def test_members_finish_the_series(tmp_path):
    output = run_page(PAGE, tmp_path)
    assert output.count("round 2: sent") == 2
    assert load(tmp_path / "north-model.safetensors")["w"].tolist() == [2.0] * 4


# South sits out, and north first sends a file of Keras.
COMPRESSED_SERIES = """\
[Start a local store](../quickstart.md#start-a-store)
```sh
cat > deltas.py <<'END'
import sys, numpy
from safetensors.numpy import save_file
marks = {"num_examples": sys.argv[1], "gradsharding.content": "Deltas"}
save_file({"w": numpy.full(4, float(sys.argv[1]))}, sys.argv[3], metadata=marks)
END
printf '\\211HDF\\r\\n\\032\\n and weights' > model.h5
python -c 'import numpy; numpy.savez("initial.npz", w=numpy.ones(4))'
gradsharding init initial.npz s3://federation/deltas/ --members north,south --rounds 1 \\
  --min-clients 1 --compression Int8
gradsharding invite series.yaml --all
gradsharding run series.yaml & run=$!
if sh member.sh north.json true; then exit 1; fi
export SENDS_DELTAS=1
sh member.sh north.json sh -c 'cp model.h5 "$1"' > north.log & north=$!
until grep -qs HDF5 north.log; do kill -0 $north; sleep 0.1; done
kill $north
sh member.sh south.json python deltas.py 0 & south=$!
sh member.sh north.json python deltas.py 3
wait $run $south
kill $store
```
"""


def run_with_script(folder, steps):
    script, _ = (ROOT / PAGE).read_text().split("## Try it")
    (folder / "page.md").write_text(script + steps)
    return run_page(folder / "page.md", folder)


def test_rejected_member_sends_a_delta_while_another_sits_out(tmp_path):
    assert "takes no plain weights" in run_with_script(tmp_path, COMPRESSED_SERIES)
    assert load(tmp_path / "north-model.safetensors")["w"].tolist() == [4.0] * 4


# The trainer's first argument says what it writes.
ONE_MEMBER = """\
[Start a local store](../quickstart.md#start-a-store)
```sh
cat > trainer.py <<'END'
import sys
from safetensors.numpy import load_file, save_file
kind, model, update = sys.argv[1:]
tensors = {{name: values + 1 for name, values in load_file(model).items()}}
marks = {{"num_examples": "1"}}
if kind == "shared":
    tensors = {{"body.w": tensors["body.w"]}}
if kind == "deltas":
    tensors = {{name: 0 * values + 1 for name, values in tensors.items()}}
    marks["gradsharding.content"] = "Deltas"
save_file(tensors, update, metadata=marks)
END
python -c 'import numpy as n; n.savez("initial.npz", **dict.fromkeys(["body.w", "own head.w"], n.full(4, 5.0)))'
gradsharding init initial.npz s3://federation/one/ --members north --rounds 2 {options}
python <<'END'
import pathlib, yaml
file = pathlib.Path("series.yaml")
series = yaml.safe_load(file.read_text())
series["spec"]["template"]["updates"] |= {updates}
file.write_text(yaml.safe_dump(series))
END
gradsharding invite series.yaml --all
gradsharding run series.yaml & run=$!
{steps}
wait $run
kill $store
```
"""


def run_member(folder, steps, options="", **updates):
    """Run two rounds, each of which should add 1 to 5, and return the output."""
    output = run_with_script(
        folder, ONE_MEMBER.format(options=options, updates=updates, steps=steps)
    )
    assert load(folder / "north-model.safetensors")["body.w"].tolist() == [7.0] * 4
    assert (output.count("round 1: sent"), output.count("round 2: sent")) == (1, 1)
    return output


def test_series_of_deltas_gets_no_weights(tmp_path):
    steps = """
    if sh member.sh north.json python trainer.py weights; then exit 1; fi
    SENDS_DELTAS=1 sh member.sh north.json python trainer.py deltas
    """
    method = "--method FedAvgM --parameter serverMomentum=0"
    assert "takes no plain weights" in run_member(tmp_path, steps, method, content="Deltas")


def test_series_of_weights_gets_neither_deltas_nor_an_earlier_update(tmp_path):
    steps = """
    if SENDS_DELTAS=1 sh member.sh north.json python trainer.py deltas; then exit 1; fi
    once='{ mkdir trained && python trainer.py weights "$0" "$1"; } | tee trainer.log'
    if sh member.sh north.json sh -c "$once"; then exit 1; fi
    sh member.sh north.json python trainer.py weights
    """
    output = run_member(tmp_path, steps)
    assert "takes no deltas" in output
    assert "written no update" in output


@pytest.mark.parametrize("tensors", [{"exclude": ["x", "own h*"]}, {"include": ["x", "body.?"]}])
def test_local_tensors_are_not_uploaded(tmp_path, tensors):
    steps = """
    if sh member.sh north.json python trainer.py weights; then exit 1; fi
    sh member.sh north.json python trainer.py shared
    """
    assert "does not share own head.w" in run_member(tmp_path, steps, tensors=tensors)


class Gateway(ClosesConnections, socketserver.ThreadingTCPServer):
    """Relays to the store in ``folder``, but resets every third connection within its response."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), None, bind_and_activate=False)
        self.server_bind()
        self.folder = folder
        self.connections = 0

    def finish_request(self, client, _address):
        self.connections += 1
        resets = self.connections % 3 == 1
        port = re.search(r"AWS_ENDPOINT_URL=.*:(\d+)", (self.folder / "store.env").read_text())[1]
        with socket.create_connection(("127.0.0.1", int(port))) as store, suppress(OSError):
            while True:
                source = select.select([client, store], [], [])[0][0]
                data = source.recv(1 << 16)
                if resets and source is store:
                    client.sendall(data[:-20])
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    client.close()
                    return
                if not data:
                    return
                (store if source is client else client).sendall(data)


def test_member_outlasts_a_gateway_and_shows_no_url_in_arguments(tmp_path):
    (tmp_path / "bin").mkdir()
    for name in ("curl", "jq"):
        wrapper = tmp_path / "bin" / name
        wrapper.write_text(f'#!/bin/sh\necho "$@" >> arguments\nexec {shutil.which(name)} "$@"\n')
        wrapper.chmod(0o755)

    def serve_after_a_restart():
        wait_for("the first request", lambda: (tmp_path / "arguments").exists(), 300)
        time.sleep(5)  # the port is bound, but refuses connections
        gateway.server_activate()
        gateway.serve_forever()

    with Gateway(tmp_path) as gateway:
        _, port = gateway.server_address
        (tmp_path / ".curlrc").write_text(f'connect-to = "::127.0.0.1:{port}"\n')
        thread = threading.Thread(target=serve_after_a_restart)
        thread.start()
        try:
            steps = "CURL_HOME=. PATH=./bin:$PATH sh member.sh north.json python trainer.py weights"
            output = run_member(tmp_path, steps)
        finally:
            gateway.shutdown()
            thread.join()
    assert {"7", "56"} <= set(re.findall(r"curl: \((\d+)\)", output))  # refused, and reset
    arguments = (tmp_path / "arguments").read_text()
    assert "--upload-file" in arguments
    assert "://" not in arguments
