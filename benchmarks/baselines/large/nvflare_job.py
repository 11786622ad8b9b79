"""Run one round of NVFlare's PyTorch FedAvg recipe with one client, set up to use little memory.

python nvflare_job.py MODEL.safetensors
"""

import sys
from pathlib import Path

import torch
from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.client.config import ExchangeFormat
from nvflare.private.fed import authenticator
from nvflare.private.fed.app.simulator.simulator_runner import SimulatorRunner
from safetensors.torch import load_file

# NVFlare would find this address by connecting a socket to one outside this machine.
# The simulator's process imports this file again, but does not call main.
authenticator._get_client_ip = lambda: "127.0.0.1"


def main(model: str) -> int:
    """Export the job and run it."""
    # The benchmark reads from this how much memory the imports alone take.
    Path("imports.status").write_text(Path("/proc/self/status").read_text())
    checkpoint = Path("initial.pt").resolve()
    torch.save(load_file(model), checkpoint)
    recipe = FedAvgRecipe(
        name="fedavg",
        min_clients=1,
        num_rounds=1,
        train_script=str(Path(__file__).with_name("nvflare_site.py")),
        # The recipe requires a module, but takes the tensors from the checkpoint.
        model={"class_path": "torch.nn.Identity"},
        initial_ckpt=str(checkpoint),
        # With this format, both sides stream the tensors one by one, and convert none to NumPy.
        server_expected_format=ExchangeFormat.PYTORCH,
        enable_tensor_disk_offload=True,
        client_memory_gc_rounds=1,
    )
    recipe.export("jobs")
    return SimulatorRunner("jobs/fedavg", "workspace", n_clients=1, threads=1).run()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
