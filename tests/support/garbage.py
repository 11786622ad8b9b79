"""Collect the garbage of one test without scanning the whole test session."""

import contextlib
import gc


@contextlib.contextmanager
def collected():
    """Collect the objects created inside the block when it ends.

    Unclosed resources and dead tasks then fail this test rather than a later one. Older objects
    are frozen meanwhile, because a full collection takes about half a second.
    """
    gc.freeze()
    try:
        yield
        gc.collect()
    finally:
        gc.unfreeze()
