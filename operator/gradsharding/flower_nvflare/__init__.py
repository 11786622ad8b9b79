"""The one name that exported NVFlare jobs store. The rest is in ``_site/framework_servers``."""
