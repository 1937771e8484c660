"""Runs perf/scenarios/lake-day.toml: 24 hours of rows and maintenance at 240 times real time."""

import os
import re
import subprocess

import pytest

from support.settings import BINARY, CACHE, REPOSITORY, TARGET

GENERATOR = TARGET / "quick/streamcast-perf"


@pytest.mark.exclusive
@pytest.mark.timeout(20 * 60)
def test_files_metadata_journal_and_memory_stay_bounded():
    out = CACHE / "day"
    command = [GENERATOR, "run", "perf/scenarios/lake-day.toml", "--sleep", "--out", out, "--data", out / "data"]
    subprocess.run(command, cwd=REPOSITORY, env=os.environ | {"STREAMCAST_URING": BINARY}, check=True)
    report = subprocess.check_output([GENERATOR, "report", out], cwd=REPOSITORY, text=True)
    (out / "report.md").write_text(report)
    assert not re.search("missed|in doubt|not measured", report), report
