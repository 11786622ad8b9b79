"""Do one site's part in one round, for a worker that serves many sites.

A call never waits for a round or for the store. Everything that a site keeps between rounds is in
its working directory, so any process can make the next call, but only one at a time.
"""

from dataclasses import replace

from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.federation import Federation
from gradsharding._site.joining.events import OnEvent, ignore
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.site_round import Outcome, SiteRound
from gradsharding._site.joining.workspace import Workspace
from gradsharding.api.pointer import Pointer


def train_round(
    federation: Federation, options: JoinOptions, workspace: Workspace, on_event: OnEvent = ignore
) -> Outcome:
    """Train and upload, if the open round needs an update of this site.

    An invited site cannot read its stored update, so the caller must know who has delivered.
    If the series asks this site for scores, the scorer runs first, and its failure only warns.

    Raises:
        TrainerFailed: The trainer crashed, or its result is invalid.
        SetupError: The trainer cannot be started.
        UpdateError: The round would reject the update.
        StoreError: The store rejected a request or is unreachable.
    """
    site = SiteRound(federation, workspace, replace(options, awaits_store=False), on_event)
    current = _enter(federation, site)
    if current is None or current.has_ended or federation.is_evaluator:
        return Outcome.NOT_NEEDED
    outcome = site.take_part(current)
    workspace.remove_models()
    return outcome


def score_model(
    federation: Federation, options: JoinOptions, workspace: Workspace, on_event: OnEvent = ignore
) -> dict[str, float] | None:
    """Score the model that is due, and return the stored metrics, or None if none were due.

    Without a scorer, this only downloads the model. The final one stays in the working directory,
    with the site's local tensors. Raises the same errors as ``train_round``.
    """
    site = SiteRound(federation, workspace, replace(options, awaits_store=False), on_event)
    current = _enter(federation, site)
    if current is None or current.model is None:
        return None
    try:
        site.download(current)
    except TooLate:
        return None
    metrics = site.scoring.score(current) if site.scoring.is_due(current) else None
    if not current.has_ended:
        workspace.remove_models()
    return metrics


def _enter(federation: Federation, site: SiteRound) -> Pointer | None:
    try:
        return federation.wait(timeout_seconds=0, tell=site.connection.tell)
    except TimeoutError:
        return None
