"""The steps of a site that runs inside the user's training process, whatever its framework.

``gradsharding.training`` and ``gradsharding.nvflare.client`` both drive a ``Participant``.
"""
