"""Run the reducer as a local function. It imports what the Lambda entry point imports before reading its task."""

from process import exit_now

import gradsharding_reducer.entrypoints.aws_lambda  # noqa: F401
from gradsharding_reducer.entrypoints.pipe import main

if __name__ == "__main__":
    exit_now(main())
