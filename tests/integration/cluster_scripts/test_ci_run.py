"""A full CI run must not pass without its cluster stages."""

import shutil
import subprocess

from support.doc_pages import ROOT


def test_full_run_fails_at_once_without_the_cluster_tool(tmp_path):
    folder = shutil.copytree(ROOT / ".ci", tmp_path / "checkout/.ci")
    done = subprocess.run([folder / "run", "--full"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "make kind e2e-kind-all" in done.stderr
