"""Our reducer as a function of this machine. It has loaded its code before it reads the task, as its
entry point on AWS Lambda has, whose imports these are."""

from __future__ import annotations

from process import leave

import gradsharding_reducer.entrypoints.aws_lambda  # noqa: F401
from gradsharding_reducer.entrypoints.pipe import main

if __name__ == "__main__":
    leave(main())
