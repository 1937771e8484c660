"""Runs each file in cases/ through run.py against this broker, on io_uring and on epoll."""

import os
import re
import subprocess
import sys

import pytest

from support.settings import BROKER_ADAPTER, FULL, TESTS

SUITE = TESTS / "conformance"
CASE_FILES = sorted(path.stem for path in SUITE.glob("cases/*.py"))
#: Without --full, only two short files about socket I/O also run on epoll.
EPOLL_CASE_FILES = CASE_FILES if FULL else ["wire_backpressure", "wire_frames"]


@pytest.mark.parametrize("case_file", CASE_FILES)
def test_cases(case_file):
    run_cases(case_file, "auto")


@pytest.mark.parametrize("case_file", EPOLL_CASE_FILES)
def test_cases_on_epoll(case_file):
    run_cases(case_file, "epoll")


def run_cases(case_file: str, backend: str) -> None:
    # The cases of `TIER_NAME.py` have the ids `TIER/NAME/...`.
    selection = case_file.replace("_", "/", 1) + "/*"
    options = ["--adapter", BROKER_ADAPTER, "--quiet", "--recommended", "--no-skips", "--case", selection]
    done = subprocess.run([sys.executable, SUITE / "run.py", *options], stdout=subprocess.PIPE, text=True, env=os.environ | {"BROKER_IO": backend})
    print(done.stdout)
    assert done.returncode == 0
    assert re.search(r"^[1-9]\d* passed, 0 failed", done.stdout, re.MULTILINE), "no case ran"
