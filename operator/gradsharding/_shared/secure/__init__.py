"""The secure aggregation protocol, without I/O: bytes in, bytes out.

It is the variant for active adversaries of Bonawitz et al., "Practical Secure Aggregation for
Privacy-Preserving Machine Learning" (CCS 2017), whose rounds 0 to 4 are the five phases here.
Read ``roster``, ``phases``, ``transcript`` and ``site`` in that order; the rest are their parts.

``roster``, ``phases`` and ``context`` need only the standard library.
"""
