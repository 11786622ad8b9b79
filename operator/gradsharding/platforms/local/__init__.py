"""The local platform: reducers as memory-capped subprocesses."""
