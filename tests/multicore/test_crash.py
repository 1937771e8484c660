"""Runs the crash test on eight simulated cores."""

import os
import subprocess
import sys

import pytest

from support.settings import TESTS, size


@pytest.mark.exclusive
def test_crash_suite_passes_on_eight_cores():
    command = [TESTS / "multicore/simulate-cores", "8", sys.executable, "-m", "pytest", TESTS / "crash/test_kills.py"]
    kills = size("MULTICORE_KILLS", short=10, full=30)
    subprocess.run(command, env=os.environ | {"KILLS": str(kills)}, check=True)
