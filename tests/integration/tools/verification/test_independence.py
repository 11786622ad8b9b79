"""The reference shares no encoding arithmetic with the reducer or the clients."""

import subprocess
import sys

SHARED = (
    "gradsharding_reducer.quantization",
    "gradsharding_reducer.decoding",
    "gradsharding_reducer.methods.folds",
    "gradsharding_reducer.kernels.",
    "gradsharding._site.model_files",
)


def test_verify_loads_no_product_arithmetic():
    script = "import sys, gradsharding._tools.verification.verify; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    loaded = done.stdout.split()
    assert "gradsharding._tools.verification.quantized" in loaded
    assert [name for name in loaded if name.startswith(SHARED)] == []
