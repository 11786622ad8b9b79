"""Warn that retention frees no space in a versioned bucket."""

from gradsharding._shared.documents.manifest import Manifest
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_UNVERSIONED = (None, "null")
"""An object that is written while versioning is suspended has the version "null"."""


def version_warnings(series: SeriesSpec, manifest: Manifest) -> list[ModelWarning]:
    """Warn if a series with retention has aggregated updates that have versions."""
    rows = manifest.document.get("participants", ())
    if series.retention is None or all(row.get("version_id") in _UNVERSIONED for row in rows):
        return []
    updates = series.template["updates"]
    prefix = updates["prefix"].partition(NUMBER)[0]
    message = (
        f"bucket {updates['bucket']!r} is versioned, so what retention deletes takes up space until "
        "a lifecycle rule removes it. Unless you have one, add a NoncurrentVersionExpiration for "
        f"the prefix {prefix!r}, longer than your longest round"
    )
    return [ModelWarning(WarningCode.VERSIONS_KEPT, message)]
