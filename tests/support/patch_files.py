"""Apply a patch that is already on disk."""

from gradsharding._site.model_files.filesystem import replacing
from gradsharding._site.model_files.growing import GrowingFile
from gradsharding._site.model_files.patching import apply_patch


def rebuild(base, patch, target, spare=None):
    whole = GrowingFile(patch, patch.stat().st_size)
    whole.extend_to(whole.size)
    with replacing(target, sync=False, spare=spare) as file:
        file.writelines(apply_patch(base, whole))
    return target
