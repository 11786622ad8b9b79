"""Run NVFlare's FedAvg recipe in its simulator, with each site connecting to its own address.

python nvflare_job.py PORT HOST:PORT HOST:PORT HOST:PORT

WHOLE_ROUND_QUANTIZER names one of NVFlare's quantizers, for both directions.
"""

import os
import sys
from pathlib import Path
from typing import Any

from nvflare.fuel.utils.constants import FrameworkType
from nvflare.private.fed import authenticator
from nvflare.private.fed.app.deployer.simulator_deployer import SimulatorDeployer
from nvflare.private.fed.app.simulator.simulator_runner import SimulatorRunner
from nvflare.recipe.fedavg import FedAvgRecipe
from nvflare_persistor import TensorPersistor
from workload import QUANTIZER_VARIABLE, SITES, Workload

# NVFlare would find this address by connecting a socket to one outside this machine.
# The simulator's process imports this file again, but does not call main.
authenticator._get_client_ip = lambda: "127.0.0.1"


class Deployer(SimulatorDeployer):
    """The simulator has no setting for these addresses, which the relays need."""

    def __init__(self, port: int, links: list[str]) -> None:
        super().__init__()
        self.open_ports, self._links = [port], links

    def _create_simulator_client_config(self, client_name: str, args: Any) -> Any:
        config, context = super()._create_simulator_client_config(client_name, args)
        link = self._links[int(client_name.removeprefix("site-")) - 1]
        config["servers"][0]["service"]["target"] = link
        return config, context


def add_quantizer(recipe: FedAvgRecipe, name: str) -> None:
    """Quantize the models that the server and the sites send."""
    # These import PyTorch and bitsandbytes, which the default job does without.
    from nvflare.app_opt.pt.quantization.dequantizer import ModelDequantizer
    from nvflare.app_opt.pt.quantization.quantizer import ModelQuantizer

    recipe.add_server_output_filter(ModelQuantizer(name), tasks=["train"])
    recipe.add_client_input_filter(ModelDequantizer(), tasks=["train"])
    recipe.add_client_output_filter(ModelQuantizer(name), tasks=["train"])
    recipe.add_server_input_filter(ModelDequantizer(), tasks=["train"])


def main(port: int, links: list[str]) -> int:
    """Export the job and run it."""
    recipe = FedAvgRecipe(
        name="fedavg",
        min_clients=SITES,
        num_rounds=Workload().last_round,
        train_script=str(Path(__file__).with_name("nvflare_site.py")),
        framework=FrameworkType.NUMPY,
        model_persistor=TensorPersistor(),
    )
    if quantizer := os.environ.get(QUANTIZER_VARIABLE):
        add_quantizer(recipe, quantizer)
    recipe.export("jobs")
    runner = SimulatorRunner(
        "jobs/fedavg", "workspace", n_clients=SITES, threads=SITES, log_config="concise"
    )
    runner.deployer = Deployer(port, links)
    return runner.run()


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
