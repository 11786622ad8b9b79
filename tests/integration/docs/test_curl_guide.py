"""Run the guide for a member that has only curl and jq."""

import pytest
from support.doc_pages import ROOT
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


def test_rejected_member_sends_a_delta_while_another_sits_out(tmp_path):
    script, _ = (ROOT / PAGE).read_text().split("## Try it")
    (tmp_path / "page.md").write_text(script + COMPRESSED_SERIES)
    assert "takes no plain weights" in run_page(tmp_path / "page.md", tmp_path)
    assert load(tmp_path / "north-model.safetensors")["w"].tolist() == [4.0] * 4
