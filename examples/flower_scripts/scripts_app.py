"""A Flower app that runs unedited scripts, by replacing the functions that would start Flower."""

import sys
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import NoReturn
from unittest.mock import patch

import flwr.simulation
from flwr.app import Context, Message
from flwr.client import Client, ClientApp
from flwr.server import Grid, History, ServerApp
from flwr.server.compat import start_grid
from script_runner import Script, own_hydra

server_app = ServerApp()
PROJECT = Path.cwd()  # Hydra may move a running script to its output folder.


class ClientStarted(BaseException):
    """Stops a script where it would connect, past any ``except Exception`` that would retry."""

    def __init__(self, app: ClientApp) -> None:
        self.app = app
        self.main_module = sys.modules["__main__"]  # where pickle looks for the script's classes


def reject_flower_0(positional: tuple, arguments: dict) -> None:
    if positional or isinstance(arguments.get("config"), dict) or "num_rounds" in arguments:
        sys.exit(
            "the script is written for Flower 0.x, which is too old: upgrade it to Flower 1, with "
            "server_address=... and config=ServerConfig(num_rounds=...)"
        )


def capture_client(
    *positional: object,
    client: Client | None = None,
    client_fn: Callable | None = None,
    **others: object,
) -> NoReturn:
    reject_flower_0(positional, others)
    raise ClientStarted(ClientApp(client_fn or (lambda _context: client.to_client())))


def reject_server(*_positional: object, **_arguments: object) -> NoReturn:
    raise ValueError("only the script that --run-config names as server may call start_server")


def reject_run_simulation(*_arguments: object, **_keywords: object) -> NoReturn:
    raise ValueError(
        "a script that calls run_simulation already has a ServerApp and a ClientApp: "
        "name them in a pyproject.toml, and pass its folder to --flower"
    )


flwr.client.start_client = capture_client
flwr.client.start_numpy_client = capture_client
flwr.server.start_server = reject_server
flwr.simulation.start_simulation = capture_client
flwr.simulation.run_simulation = reject_run_simulation


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the server's script to its end, with the sites as its clients."""
    simulation = context.run_config["simulation"]
    script = Script(simulation or context.run_config["server"])

    def start_server(*positional: object, **arguments: object) -> History:
        reject_flower_0(positional, arguments)
        note("if a client object keeps state between rounds, a trial needs --max-trainers 1")
        return run_rounds(grid, arguments)

    def start_simulation(*, client_fn: Callable, num_clients: int, **arguments: object) -> History:
        reject_flower_0((), arguments)
        if not simulation:
            raise ValueError("name a script that calls start_simulation as simulation, not server")
        if num_clients != len(list(grid.get_node_ids())):
            raise ValueError(f"the script has {num_clients} clients: pass --sites {num_clients}")
        note("each worker repeats the script up to start_simulation, so seed any random split")
        # This process may ask a client for the initial model, while the script is still running.
        client_app.running_simulation = ClientApp(client_fn)
        return run_rounds(grid, arguments)

    if not simulation:
        flwr.server.start_server = start_server
    flwr.simulation.start_simulation = start_simulation
    try:
        script.run()
    except ClientStarted:
        raise ValueError("the server's script starts a client: name it as client") from None


def run_rounds(grid: Grid, arguments: dict) -> History:
    """Start the strategy as a ServerApp does, without the arguments for gRPC or Ray."""
    names = ("server", "config", "strategy", "client_manager")
    components = {name: arguments.get(name) for name in names}
    return start_grid(grid=grid, **components)


def note(text: str) -> None:
    print(f"note: {text}", file=sys.stderr)


class ScriptClientApp(ClientApp):
    """Passes each message to the client that the site's script has created."""

    def __init__(self) -> None:
        super().__init__()
        self.running_simulation = None
        self._loaded = {}

    def __call__(self, message: Message, context: Context) -> Message:
        if self.running_simulation:
            return call_simulated(self.running_simulation, message, context)
        simulation = context.run_config["simulation"]
        key = simulation or context.node_id  # A simulation's client_fn serves all sites.
        if key not in self._loaded:
            self._loaded[key] = load_client(simulation or client_command(context))
        script, app = self._loaded[key]
        with script.active():
            return call_simulated(app, message, context) if simulation else app(message, context)


def call_simulated(app: ClientApp, message: Message, context: Context) -> Message:
    """Pass the partition as text, as ``start_simulation`` does. Newer runtimes pass integers."""
    names = ("partition-id", "num-partitions")
    texts = {name: str(value) for name, value in context.node_config.items() if name in names}
    with patch.object(context, "node_config", {**context.node_config, **texts}):
        return app(message, context)


def client_command(context: Context) -> str:
    command = context.run_config["client"]
    if "{partition-id+1}" in command:
        number = context.node_config["partition-id"] + 1
        command = command.replace("{partition-id+1}", str(number))
    return command.format_map(context.node_config)


def load_client(command: str) -> tuple[Script, ClientApp]:
    """Run a script until it starts its client, and return the script and a ClientApp."""
    try:
        with chdir(PROJECT), own_hydra():
            script = Script(command)
            script.run()
    except ClientStarted as started:
        script.main_module = started.main_module
        return script, started.app
    raise ValueError(f"{command!r} ended without calling start_client or start_simulation")


client_app = ScriptClientApp()
