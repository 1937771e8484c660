"""Runs each file in cases/ through run.py against this broker."""

import re
import subprocess
import sys

import pytest

from support.settings import BROKER_ADAPTER, TESTS

SUITE = TESTS / "conformance"


@pytest.mark.parametrize("case_file", sorted(path.stem for path in SUITE.glob("cases/*.py")))
def test_cases(case_file):
    # The cases of `TIER_NAME.py` have the ids `TIER/NAME/...`.
    selection = case_file.replace("_", "/", 1) + "/*"
    options = ["--adapter", BROKER_ADAPTER, "--quiet", "--recommended", "--no-skips", "--case", selection]
    done = subprocess.run([sys.executable, SUITE / "run.py", *options], stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    assert done.returncode == 0
    assert re.search(r"^[1-9]\d* passed, 0 failed", done.stdout, re.MULTILINE), "no case ran"
