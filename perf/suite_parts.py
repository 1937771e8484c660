"""The parts of `perf/suite` that are programs of their own, and print their results."""

import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

HOME = Path(__file__).resolve().parents[1]
PEERS = HOME / "target/perf"
TITLES = {
    "local": "Shared memory and Unix sockets, beside Redis",
    "iceoryx2": "A round trip between two cores through iceoryx2, in µs",
    "interfaces": "Every way in and out",
    "watch-lists": "5,000 subscribers with their own symbols, beside NATS and Redis",
    "sql": "Queries beside DuckDB",
    "views": "Views beside csp",
    "python-client": "The Python client",
    "js-client": "The JavaScript client",
    "loads": "Bulk loads beside DuckDB, and unique keys",
    "replication": "Replication modes and failover",
}
#: A part is stopped after this time, so that it cannot hold up the others.
TIMEOUT_S = 420
#: The number of lines of a failed part's error output that the report shows.
ERROR_LINES = 15


class Outcome(NamedTuple):
    name: str
    command: str
    seconds: float
    output: str
    #: The reason and the end of the error output, or empty if the part succeeded.
    failure: str


class Parts(NamedTuple):
    broker: str
    binaries: Path
    #: The server's core and the client's.
    cores: list[int]
    #: The multiplier for numbers of rows and for durations.
    scale: float
    data: Path
    results: Path

    def command(self, name: str, scratch: Path) -> list[str]:
        def script(*options: object) -> list[object]:
            return [HOME / "tests/.venv/bin/python", HOME / "perf" / name, self.broker, *options]

        def rows(count: int) -> int:
            return max(1, round(count * self.scale / 1000)) * 1000

        server, client = self.cores
        # The JavaScript benchmark starts the broker by itself, which would then share its core.
        pinned_broker = scratch / "broker"
        pinned_broker.write_text(f'#!/bin/sh\nexec taskset -c {server} {shlex.quote(self.broker)} "$@"\n')
        pinned_broker.chmod(0o755)
        csp = ["--csp", PEERS / "csp/bin/python"] if any(PEERS.glob("csp/lib/*/site-packages/csp")) else []
        commands: dict[str, list[object]] = {
            "local": [self.binaries / "streamcast-perf-local", self.broker, "--server-core", server, "--client-core", client,
                      "--seconds", 3 * self.scale],
            "iceoryx2": [PEERS / "iceoryx2/release/streamcast-perf-iceoryx2", server, client],
            "interfaces": script("--rows", rows(1_000_000), "--sustained-seconds", 20 * self.scale, "--json", self.results / "interfaces.json"),
            "watch-lists": script(),
            "sql": script("--rows", rows(5_000_000), "--runs", 3, "--copies", 0),
            "views": script("--rows", rows(2_000_000), "--idle-views", round(1000 * self.scale), *csp),
            "python-client": script("--rows", rows(1_000_000)),
            "js-client": ["taskset", "-c", client, "node", HOME / "clients/js/bench/throughput.js", pinned_broker, rows(1_000_000)],
            "loads": script("--rows", rows(1_000_000)),
            "replication": script("--seconds", 2 * self.scale, "--kills", 1),
        }
        return [*map(str, commands[name])]

    def run(self, name: str) -> Outcome:
        """Runs a part, and saves its output as NAME.txt and its error output as NAME.log. Its temporary files go to the disk under test."""
        self.results.mkdir(exist_ok=True)
        output, log, began = self.results / f"{name}.txt", self.results / f"{name}.log", time.monotonic()
        print(f"# {name}: {TITLES[name]}", file=sys.stderr)
        with tempfile.TemporaryDirectory(dir=self.data) as scratch, output.open("w") as stdout, log.open("w") as stderr:
            command = self.command(name, Path(scratch))
            environment = os.environ | {"TMPDIR": scratch, "PATH": f"{PEERS}/venv/bin:{os.environ['PATH']}"}
            environment["PYTHON_CLIENT_MODULE"] = str(self.binaries / "libstreamcast_python.so")
            pinned = ["taskset", "-c", ",".join(map(str, self.cores)), *command]
            with subprocess.Popen(pinned, env=environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, process_group=0) as process:
                try:
                    failure = f"It exited with status {status}." if (status := process.wait(TIMEOUT_S)) else ""
                except subprocess.TimeoutExpired:
                    failure = f"It was stopped after {TIMEOUT_S} s."
                finally:
                    # This also ends the servers that a failed part has left behind.
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
        if failure:
            failure = "\n".join([failure, *log.read_text(errors="replace").splitlines()[-ERROR_LINES:]])
        outcome = Outcome(name, shlex.join(command).replace(f"{HOME}/", ""), time.monotonic() - began, output.read_text(), failure)
        print(outcome.output + failure, file=sys.stderr)
        return outcome
