"""Take the initial model and the settings of ``init --flower`` from the app."""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

import typer

from gradsharding._site.flower_apps.initial_model import adopt_stored_model
from gradsharding._site.flower_apps.project import FlowerApp
from gradsharding._site.transport.connection.store import open_store
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.cli.commands.client.trainers import setup_errors
from gradsharding.cli.flower_options import print_translation
from gradsharding.cli.ui.terminal import print_message
from gradsharding.errors import StoreRefused


@contextmanager
def app_series(
    app: FlowerApp,
    model: Path | None,
    wanted: SeriesTemplate,
    given: frozenset[str],
    profile: str | None,
) -> Iterator[tuple[Path, SeriesTemplate]]:
    """Yield a temporary model folder and the settings, for ``init_series``. Raises BadParameter."""
    if (wanted.clients is None) == (wanted.members is None):
        raise typer.BadParameter("Specify either --members with names, or --clients with a number.")
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as temporary:
        folder = Path(temporary)
        # What the app prints would corrupt the output of --json.
        with setup_errors(), redirect_stdout(sys.stderr):
            series = _translate(app, model, wanted, given, folder)
        style = series.addressing_style
        store = open_store(series.bucket, series.endpoint, series.region, profile, style)
        prefix = f"{series.prefix.removesuffix('/')}/0/"
        if adopt_stored_model(folder, store, prefix, with_config=False):
            if model is not None:
                message = (
                    f"{prefix} already holds another model than {model}. Choose another prefix."
                )
                raise StoreRefused(message, "KeyExists")
            print_message(f"keeping the initial model in {prefix}, instead of the app's new one")
        yield folder, series


def _translate(
    app: FlowerApp, model: Path | None, series: SeriesTemplate, given: frozenset[str], folder: Path
) -> SeriesTemplate:
    from gradsharding._site.flower_apps.server import run_server
    from gradsharding._site.flower_apps.strategies import StrategyRun
    from gradsharding._site.flower_apps.translation import Request, translate

    is_secure = series.public_keys is not None
    request = Request(series=series, given=given, model=model, is_secure=is_secure)

    def take_over(run: StrategyRun) -> None:
        nonlocal series
        series, rows = translate(run, request, folder)
        print_translation(rows)

    run_server(app, request.node_ids, take_over)
    return series
