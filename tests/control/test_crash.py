"""Runs the control API crash driver. CONTROL_KILLS sets the number of kills, and SEED repeats a run."""

import asyncio

from control import crash_driver
from control.model import OPTIONS
from harness.server import Adapter, Server
from support.settings import BROKER_ADAPTER, seed, size


def test_operations_complete_after_kills(tmp_path):
    server = Server(Adapter(BROKER_ADAPTER), tmp_path / "root", OPTIONS | {"stop_timeout_s": crash_driver.STOP_TIMEOUT_S})
    counts = asyncio.run(crash_driver.run(server, size("CONTROL_KILLS", short=15, full=40), seed()))
    print(counts)
    assert counts["rows"], "no row was acknowledged, so none could be lost"
