"""The cores of the benchmark scripts, and a broker that is pinned to one of them.

The servers get the first core that this process may use and the clients the second, so `taskset` chooses other ones than 0 and 1.
"""

import http.client
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SERVER_CORE, CLIENT_CORE = (sorted(os.sched_getaffinity(0)) * 2)[:2]
ON_SERVER_CORE = ["taskset", "-c", str(SERVER_CORE)]


class MeasurementError(Exception):
    """The broker refused or lost something, so there is no valid figure."""


@dataclass
class Broker:
    binary: str
    pid: int
    port: int
    root: Path

    def url(self, scheme: str, target: str = "") -> str:
        return f"{scheme}://127.0.0.1:{self.port}{target}"

    def call(self, path: str, body: object = None, timeout_s: float | None = None) -> Any:
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout_s)) as connection:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None)
            response = connection.getresponse()
            if response.status >= 300:
                raise MeasurementError(response.read().decode())
            return json.load(response)

    def cpu_seconds(self) -> float:
        """Returns the CPU time of all threads, including those that have ended."""
        # This is the clock that `clock_getcpuclockid` returns on Linux. Python does not have that function.
        return time.clock_gettime(~self.pid << 3 | 2)


@contextmanager
def broker(binary: str, *options: str, config: str = "", root: Path | None = None) -> Iterator[Broker]:
    """Runs a broker on the server's core, and kills it afterwards. Without `root`, its data is temporary."""
    with tempfile.TemporaryDirectory() as home, open(f"{home}/log", "w") as log:
        root = root or Path(home, "data")
        Path(home, "config").write_text(config)
        command = [*ON_SERVER_CORE, binary, "--config", f"{home}/config", "--root", str(root), "--listen", "127.0.0.1:0", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process:
            try:
                address = next(filter(None, (re.search(r"http://127\.0\.0\.1:(\d+)", line) for line in process.stdout or ())), None)
                if not address:
                    raise MeasurementError(f"the broker did not start: {Path(log.name).read_text()}")
                yield Broker(binary, process.pid, int(address[1]), root)
            finally:
                process.kill()
