from support.lambda_platform import fake
from support.round_fixtures import bucket, store
from support.service_models import service_models_loaded_once

__all__ = ["bucket", "fake", "service_models_loaded_once", "store"]
