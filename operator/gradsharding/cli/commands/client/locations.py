"""Find an object, and the access to it, in an invitation or a URL file."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any

import typer

from gradsharding.errors import ObjectGone, StoreRefused

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import ExitStack
    from pathlib import Path

    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.upload import Check
    from gradsharding._tools.session.store_options import StoreOptions
    from gradsharding.api.pointer import Pointer
    from gradsharding.client import Federation, Invitation, UrlSet


def open_url_file(file: Path, options: StoreOptions) -> UrlSet | Invitation:
    """Read the file of ``--urls``. Raises BadParameter and ResourceError."""
    from gradsharding._shared.documents.invitation import read_urls
    from gradsharding.client import UrlSet

    if options.endpoint or options.region or options.profile:
        raise typer.BadParameter(
            "--urls cannot be combined with --endpoint, --region or --profile."
        )
    urls = read_urls(file)
    if isinstance(urls, UrlSet) and not urls.updates:
        raise typer.BadParameter(
            f"{file} contains no upload URL. Create a new file with gradsharding upload-urls."
        )
    return urls


def connect(file: Path, urls: UrlSet | Invitation, **options: Any) -> Federation:
    """Connect to the series of ``file``, whose content is ``urls``. A pipe is not read again."""
    from gradsharding.client import Federation

    return Federation(urls=file if file.is_file() else urls, **options)


def resolve_update(
    file: Path,
    target: str | None,
    number: int | None,
    options: StoreOptions,
    opened: ExitStack,
    allow_origins: Sequence[str] = (),
) -> tuple[Access, str, Check]:
    """Find the upload destination, and the check for its series; ``number`` selects a round.

    The destination's URLs are renewed until ``opened`` ends.

    Raises BadParameter and ResourceError, and for an invitation MemberRemoved and StoreError.
    """
    from gradsharding._site.federation.access.pin_record import PinRecord
    from gradsharding._site.federation.series_check import check_for_pointer, check_for_series
    from gradsharding.client import Invitation, UrlAccess

    if target is not None:
        raise typer.BadParameter("--urls already specifies the destination. Omit s3://BUCKET/KEY.")
    urls = open_url_file(file, options)
    if isinstance(urls, Invitation):
        federation = opened.enter_context(connect(file, urls, allow_origins=allow_origins))
        pointer = federation.poll()
        if pointer is not None and pointer.roster is not None:
            raise typer.BadParameter(
                f"The series {urls.series!r} uses secure aggregation, and upload would send the "
                "update unmasked. Use gradsharding join with --identity and --roster."
            )
        if pointer is not None and pointer.max_staleness is not None and number is None:
            # A default would hide the update's staleness from the round.
            raise typer.BadParameter(
                f"The series {urls.series!r} has late updates, and accepts only files saved as "
                "deltas. Specify the round that the update was trained for with --round, or use "
                "gradsharding join."
            )
        key = None if pointer is None else _update_key(federation, pointer, number)
        if pointer is None or key is None:
            state = (
                "it has not started"
                if pointer is None
                else f"round {pointer.round} is {pointer.state}"
            )
            for_round = "" if number is None else f" for round {number}"
            raise StoreRefused(
                f"The series {urls.series!r} accepts no update{for_round} now ({state}): use "
                "gradsharding join, which waits for each round.",
                "AccessDenied",
            )
        return federation.access.other(pointer.bucket), key, partial(check_for_pointer, pointer)
    matches = [update for update in urls.updates if number is None or update.round == number]
    if len(matches) == 1:
        access = UrlAccess(urls, matches[0].bucket)
        # The file may have been saved over an invitation.
        access.plain_refusal = PinRecord(file, None, None).refusal
        return access, matches[0].key, partial(check_for_series, urls)
    rounds = ", ".join(
        str(update.round) for update in urls.updates[:20] if update.round is not None
    )
    if not matches:
        raise typer.BadParameter(
            f"{file} has no round {number}. Available rounds: {rounds or 'one unnumbered round'}."
        )
    raise typer.BadParameter(f"{file} covers several rounds. Select one with --round: {rounds}.")


def _update_key(federation: Federation, pointer: Pointer, number: int | None) -> str | None:
    """Return a member's key for a round, or None if an update for it cannot count."""
    from gradsharding.client import UrlAccess

    if number is None:
        number = pointer.round
    access = federation.access
    if not pointer.accepts(number) or not isinstance(access, UrlAccess):
        return None
    keys = (update.key for update in access.urls.updates if update.round == number)
    return next((key for key in keys if key.endswith(".safetensors")), None)


def resolve_best(federation: Federation) -> tuple[Access, str, list[str]]:
    """Find the best model of a series, and its config files. Raises as ``resolve_model`` does."""
    from gradsharding._site.federation.loop.downloads import best_model

    model, config = best_model(federation.poll())
    return federation.access.other(model.bucket), model.key, list(config)


def resolve_final(federation: Federation) -> tuple[Access, str, list[str]]:
    """Find the final model of a series, and its config files. Raises as ``resolve_model`` does."""
    from gradsharding._site.federation.going_back import offers_discarded_model
    from gradsharding.api.pointer import SeriesState

    pointer = federation.poll()
    if pointer is None:
        raise ObjectGone(
            "The series has no final model, because its pointer does not exist: check the key, or "
            "start the series.",
            404,
        )
    if not pointer.has_ended:
        cause = f"round {pointer.round} of {pointer.rounds} is {pointer.state}"
        remedy = "wait until it has finished"
    elif pointer.state is SeriesState.FAILED or pointer.model is None:
        cause = f"it failed or was deleted in round {pointer.round}"
        remedy = "the coordinator must continue it"
        if pointer.model is not None:
            last = f"s3://{pointer.model.bucket}/{pointer.model.key}"
            remedy += f". For its last good model, download {last}, or omit --final after --urls"
    elif offers_discarded_model(pointer, federation.access):
        cause = "its last model is discarded and the earlier one is missing"
        remedy = "the coordinator must restore that, or go back further"
    else:
        access = federation.access.other(pointer.model.bucket)
        return access, pointer.model.key, list(pointer.config)
    raise ObjectGone(
        f"The series {pointer.series!r} has no final model, because {cause}: {remedy}.", 404
    )


def resolve_model(
    file: Path,
    wait: float,
    options: StoreOptions,
    opened: ExitStack,
    allow_origins: Sequence[str] = (),
) -> tuple[Access, str, list[str], float]:
    """Find the output of a round or the current model of a series, and its config files.

    It waits for a series' first model itself. The last item is the time to wait for a round's.

    Raises BadParameter, ResourceError, MemberRemoved, ObjectGone and StoreError.
    """
    from gradsharding._site.federation.going_back import offers_discarded_model
    from gradsharding.client import UrlAccess, UrlSet

    urls = open_url_file(file, options)
    config = [config_url.name for config_url in urls.config] if isinstance(urls, UrlSet) else None
    if isinstance(urls, UrlSet) and urls.model is not None:
        return UrlAccess(urls, urls.model.bucket), urls.model.key, config or [], wait
    if isinstance(urls, UrlSet) and urls.pointer is None:
        raise typer.BadParameter(
            f"{file} contains no model URL. It was issued either for a prefix instead of a round or "
            "series file, or for a multi-file model, whose URLs cannot be signed in advance."
        )
    federation = opened.enter_context(connect(file, urls, allow_origins=allow_origins))
    pointer = _await_model(federation, wait) if wait else federation.poll()
    if pointer is None or pointer.model is None:
        state = "has not started" if pointer is None else "started without an initial model"
        raise ObjectGone(f"No model is available yet: the series in {file} {state}.", 404)
    if offers_discarded_model(pointer, federation.access):
        raise ObjectGone(
            f"The series in {file} has discarded its model, and the earlier one is missing: ask "
            "the coordinator to restore it, or to go back further.",
            404,
        )
    access = federation.access.other(pointer.model.bucket)
    return access, pointer.model.key, list(pointer.config) if config is None else config, 0


def _await_model(federation: Federation, seconds: float) -> Pointer | None:
    """Return the first pointer that has a model or has ended, or else the one after the wait."""
    from gradsharding._site.transport.connection.waiting import (
        POLL_SECONDS,
        Pause,
        PollSchedule,
        Waiting,
        sleep_through,
        warn,
    )

    def look(until: float) -> Pointer | Pause:
        pointer = federation.poll(until)
        if pointer is not None and (pointer.model is not None or pointer.has_ended):
            return pointer
        return Pause("the series has no model yet")

    schedule = PollSchedule(time.monotonic, is_secure=False)
    waiting = Waiting(look, seconds, POLL_SECONDS, warn, reached=False, schedule=schedule)
    try:
        return sleep_through(waiting)
    except TimeoutError:
        return federation.poll()
