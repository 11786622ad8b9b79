"""An S3 store for rounds of any size: it generates their inputs, and checks their outputs.

The values of each model repeat with a long prime period, so NumPy computes only one period of the
result. ``workload.py`` defines a round's objects, ``checking.py`` compares the uploaded parts,
``store.py`` holds the bucket, and ``server.py`` serves it.

Unlike a real store, it verifies no signatures or checksums and has no versions. It does not hash
parts, so their ETags are not MD5s, as with SSE-KMS. Reducers still compute their own digests.
"""
