"""asyncio wrappers of the client API. Each call runs in a thread."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Any, Self

from gradsharding._site.federation.federation import Federation
from gradsharding._site.transport.connection.waiting import POLL_SECONDS, warn
from gradsharding._site.transport.download import download
from gradsharding._site.transport.objects.options import ignore_step_progress
from gradsharding._site.transport.upload import upload

if TYPE_CHECKING:
    import os
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from gradsharding._shared.documents.invitation import Invitation
    from gradsharding._shared.documents.urls import UrlSet
    from gradsharding._site.federation.assignment import Assignment
    from gradsharding._site.federation.transfers.base import StepProgress
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding._site.transport.download import Downloaded
    from gradsharding._site.transport.sources.content import Update
    from gradsharding._site.transport.upload import Uploaded
    from gradsharding.api.pointer import Pointer


class AsyncFederation:
    """A ``Federation`` with awaitable methods.

        async with AsyncFederation(urls="hospital-7.json") as federation:
            while not (await federation.wait()).has_ended:
                ...

    Cancelling a transfer does not stop its thread. Uploads copy tensors first; pass
    ``snapshot=False`` if nothing modifies them. Tensors that change during the upload are rejected.

    Args:
        store: The bucket that holds the pointer.
        pointer: The key of the series' pointer.
        client: This client's name.
        urls: An invitation or URL file, as for ``Federation``, instead of the other three arguments.
        state_dir: The folder for the local files of a series, as for ``Federation``.
        identity: The site's key file for secure aggregation, as for ``Federation``.
        roster: The pinned fingerprint of the series' roster, as for ``Federation``.
        share_metrics: With secure aggregation, send metrics and evaluations.
        allow_origins: Origins to accept besides the invitation's, as for ``Federation``.
        step_progress: Callback for encoding, patching and masking, as for ``Federation``.

    Raises:
        TypeError: The arguments are neither ``urls`` alone nor the other three, or only one of
            ``identity`` and ``roster`` is given.
        UpdateError: The client name is invalid.
        ResourceError: The URL file, identity or fingerprint is invalid.
    """

    def __init__(
        self,
        store: Access | None = None,
        pointer: str | None = None,
        *,
        client: str | None = None,
        urls: UrlSet | Invitation | str | os.PathLike[str] | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        identity: str | os.PathLike[str] | None = None,
        roster: str | None = None,
        share_metrics: bool = False,
        allow_origins: Iterable[str] = (),
        step_progress: StepProgress = ignore_step_progress,
    ) -> None:
        self._federation = Federation(
            store,
            pointer,
            client=client,
            urls=urls,
            state_dir=state_dir,
            identity=identity,
            roster=roster,
            share_metrics=share_metrics,
            allow_origins=allow_origins,
            step_progress=step_progress,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, _kind: object = None, error: BaseException | None = None, *_: object
    ) -> None:
        import asyncio

        await asyncio.to_thread(self._federation.__exit__, None, error)

    async def close(self) -> None:
        """Stop this object's threads, as ``Federation.close`` does."""
        import asyncio

        await asyncio.to_thread(self._federation.close)

    async def report_end(self, error: BaseException | None = None) -> None:
        """Tell the coordinator that this site is about to exit, as ``Federation.report_end``."""
        import asyncio

        await asyncio.to_thread(self._federation.report_end, error)

    @property
    def assignment(self) -> Assignment | None:
        """What a trainer needs to know about the current round, as ``Federation.assignment``."""
        return self._federation.assignment

    @property
    def access(self) -> Access:
        """The pointer's bucket, as ``Federation.access``."""
        return self._federation.access

    @property
    def deadline(self) -> float | None:
        """When to finish training, as ``Federation.deadline``."""
        return self._federation.deadline

    @property
    def client(self) -> str:
        """The name of this client's updates."""
        return self._federation.client

    @property
    def is_evaluator(self) -> bool:
        """Whether this member only scores, as ``Federation.is_evaluator``."""
        return self._federation.is_evaluator

    @property
    def downloaded_pointer(self) -> Pointer | None:
        """The pointer of the last downloaded model, as ``Federation.downloaded_pointer``."""
        return self._federation.downloaded_pointer

    @property
    def membership(self) -> tuple[str, ...]:
        """An opaque value for the series and this client's name, as ``Federation.membership``."""
        return self._federation.membership

    @property
    def state_folder(self) -> Path:
        """This client's subfolder of ``state_dir``, as of the last ``poll``. It may not exist."""
        return self._federation.state_folder

    @property
    def rejection(self) -> str | None:
        """Why the round does not accept this member's update, as ``Federation.rejection``."""
        return self._federation.rejection

    async def poll(self, until: float = inf) -> Pointer | None:
        """Read the pointer once. Arguments, result and errors are those of ``Federation.poll``."""
        import asyncio

        return await asyncio.to_thread(self._federation.poll, until)

    async def poll_if_due(self, poll_seconds: float = POLL_SECONDS) -> Pointer | None:
        """Follow the pointer while training, as ``Federation.poll_if_due`` does."""
        import asyncio

        return await asyncio.to_thread(self._federation.poll_if_due, poll_seconds)

    async def wait(
        self,
        *,
        timeout_seconds: float = inf,
        poll_seconds: float = POLL_SECONDS,
        tell: Tell = warn,
        more_rounds: bool = False,
    ) -> Pointer:
        """Wait for the next round or the end of the series. It can be cancelled at any time.

        Arguments, result and errors are those of ``Federation.wait``.
        """
        import asyncio

        waiting = self._federation.waiting(timeout_seconds, poll_seconds, tell, more_rounds)
        while True:
            found = await asyncio.to_thread(waiting.look)
            if not isinstance(found, float):
                return found
            await asyncio.sleep(found)

    async def sit_out(self) -> None:
        """Tell the current round not to wait for this site, as ``Federation.sit_out`` does."""
        import asyncio

        await asyncio.to_thread(self._federation.sit_out)

    def leave_round(self) -> None:
        """Drop out of the current round of secure aggregation. It does not block."""
        self._federation.leave_round()

    async def download(
        self,
        path: str | os.PathLike[str],
        *,
        best: bool = False,
        tell: Tell = warn,
        wait_for_turn: bool = True,
        **options: Any,
    ) -> Downloaded:
        """Download the model. Arguments, result and errors are those of ``Federation.download``."""
        import asyncio

        return await asyncio.to_thread(
            self._federation.download,
            path,
            best=best,
            tell=tell,
            wait_for_turn=wait_for_turn,
            **options,
        )

    async def submit_evaluation(
        self, metrics: Mapping[str, Any], num_examples: float | None = None
    ) -> bool:
        """Report an evaluation. Arguments, result and errors are those of ``Federation``'s method."""
        import asyncio

        return await asyncio.to_thread(self._federation.submit_evaluation, metrics, num_examples)

    async def upload(self, update: Update, **options: Any) -> Uploaded:
        """Upload an update as ``Federation.upload`` does, with ``snapshot=True`` by default."""
        import asyncio

        options = {"snapshot": True, **options}
        try:
            return await asyncio.to_thread(self._federation.upload, update, **options)
        except asyncio.CancelledError:
            self._federation.leave_round()  # or the thread would keep waiting for the other sites
            raise


async def async_upload(update: Update, store: Access, key: str, **options: Any) -> Uploaded:
    """Validate and upload a model update in a thread.

    Args:
        update: Tensors, a file, or a folder with a checkpoint.
        store: The bucket.
        key: The object key.
        **options: Options of ``upload``. ``snapshot`` defaults to True, and ``progress`` is called
            from other threads.

    Returns:
        The stored update.

    Raises:
        UpdateError: A round would reject the update, or it changed during the upload.
        StoreError: The store rejected a request or is unreachable.
    """
    import asyncio

    return await asyncio.to_thread(upload, update, store, key, **{"snapshot": True, **options})


async def async_download(
    store: Access, key: str, path: str | os.PathLike[str], **options: Any
) -> Downloaded:
    """Download and verify a model in a thread.

    Args:
        store: The bucket.
        key: The key of a model file, or of the index of a multi-file model.
        path: The destination file or folder.
        **options: Options of ``download``. ``progress`` is called from other threads.

    Returns:
        The downloaded model.

    Raises:
        ObjectGone: The object does not exist, or changed during the download.
        StoreError: Verification failed, or the store rejected a request or is unreachable.
    """
    import asyncio

    return await asyncio.to_thread(download, store, key, path, **options)
