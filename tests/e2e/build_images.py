"""Build the end-to-end test images from this checkout and print their names as shell assignments.

    python tests/e2e/build_images.py BUILDER [TAG]

BUILDER is called as ``BUILDER python-image NAME:TAG --module MODULE PIP_ARGUMENT...`` and
must make dev.local/NAME:TAG known to the nodes. With another way to build images, set
E2E_OPERATOR_IMAGE, E2E_REDUCER_IMAGE, E2E_OOM_IMAGE and E2E_CUSTOM_IMAGE by hand.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.e2e.images import build_images


def main(tool, tag="test"):
    for variable, image in build_images(tool, tag).items():
        print(f"export {variable}={image}")


if __name__ == "__main__":
    main(*sys.argv[1:])
