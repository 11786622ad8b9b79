"""``gradsharding operator``: run the Kubernetes operator."""

import os
from typing import Annotated

import typer

from gradsharding.cli.exits import DONE

EPILOG = """[bold]Examples[/bold]

  GRADSHARDING_REDUCER_IMAGE=registry.example/gradsharding-reducer:0.15.0 gradsharding operator --namespace federation

  gradsharding operator --all-namespaces   [dim]# needs a ClusterRole[/dim]

The operator uses the pod's service account in a cluster and KUBECONFIG elsewhere. It is configured through \
GRADSHARDING_* environment variables, listed in docs/reference/operator.md. SIGTERM stops it; \
unfinished rounds resume after a restart."""


def operator(
    namespace: Annotated[
        list[str] | None,
        typer.Option(
            "--namespace",
            "-n",
            metavar="NS",
            help='Namespace to watch. May be repeated. Default: the "default" namespace.',
        ),
    ] = None,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="Watch all namespaces.")
    ] = False,
    log_format: Annotated[
        str, typer.Option(metavar="json|plain", help="Log as JSON lines or as plain text.")
    ] = "json",
) -> int:
    """Run the Kubernetes operator for AggregationRound and AggregationSeries resources."""
    if namespace and all_namespaces:
        raise typer.BadParameter("--namespace and --all-namespaces are mutually exclusive")
    if log_format not in ("json", "plain"):
        raise typer.BadParameter(f"--log-format must be json or plain, not {log_format!r}")

    from gradsharding.kube.logs import configure
    from gradsharding.kube.main import run_until_signal
    from gradsharding.kube.runtime.settings import read_settings

    settings = read_settings(os.environ)
    configure(as_json=log_format == "json")
    run_until_signal(settings, None if all_namespaces else namespace or ["default"])
    return DONE
