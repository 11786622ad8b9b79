"""Run an operator that sweeps every two seconds; the real command offers no such setting.

Usage: python sweeping_operator.py NAMESPACE
"""

import asyncio
import os
import sys

from gradsharding.kube.logs import configure
from gradsharding.kube.main import run
from gradsharding.kube.runtime.settings import read_settings
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.wiring import OperatorWiring

if __name__ == "__main__":
    configure(as_json=False)
    wiring = OperatorWiring(timing=OperatorTiming(sweep=2.0))
    asyncio.run(run(read_settings(os.environ), sys.argv[1:], wiring=wiring))
