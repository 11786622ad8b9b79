"""Test ``gradsharding.keras`` with real Keras, on the backend that ``KERAS_BACKEND`` names.

``make keras`` runs this directory with the packages of ``.venv-keras`` on ``PYTHONPATH``. Other
targets cannot import Keras and collect nothing here.
"""

from importlib.util import find_spec

if find_spec("keras") is None:
    collect_ignore_glob = ["*.py"]
