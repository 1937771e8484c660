"""Runs the crash driver. KILLS sets the number of kills, and SEED repeats a run."""

import asyncio

import pytest

from crash.driver import CrashDriver
from support.settings import seed, size


@pytest.mark.slow
@pytest.mark.timeout(25 * 60)
def test_no_acknowledged_or_delivered_row_is_lost(tmp_path):
    driver = CrashDriver(tmp_path, size("KILLS", short=30, full=300), seed())
    try:
        asyncio.run(driver.run())
    finally:
        driver.server.kill()
    assert not driver.failed
