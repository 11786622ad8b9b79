from support.lambda_platform import fake
from support.service_models import service_models_loaded_once

__all__ = ["fake", "service_models_loaded_once"]
