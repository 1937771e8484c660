"""The group on loopback that `cargo xtask cluster` starts."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.server import dying_with_parent
from support.batch_api_client import until
from support.cluster import HAPROXY, TIMEOUT_S
from support.settings import BINARY, TESTS


@pytest.mark.skipif(not HAPROXY, reason="HAProxy is not installed")
def test_the_printed_commands_show_a_failover_and_an_interrupt_stops_everything(tmp_path):
    output = tmp_path / "output"
    with open(output, "w") as file:
        env = os.environ | {"PYTHONPATH": f"{TESTS}:{TESTS / 'conformance'}"}
        program = subprocess.Popen([*dying_with_parent(), sys.executable, "-m", "cluster.local"], env=env, stdout=file, stderr=file)

    def printed(pattern: str) -> re.Match:
        def search():
            assert program.poll() is None, output.read_text()
            return re.search(pattern, output.read_text())

        return until(search, TIMEOUT_S)

    def run(command: str) -> str:
        """Repeats the command while the group has no leader."""
        def attempt():
            done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=TIMEOUT_S)
            print(command, done.stdout, done.stderr)
            return done.returncode == 0 and done

        return until(attempt, TIMEOUT_S).stdout

    try:
        publish = printed(r"do (echo .*); done")[1]
        run(publish)
        assert "epoch" in run(printed(r".* cluster status .*")[0])
        printed(r"leads in epoch")
        killed = printed(r"kill -9 (\d+)")
        run(killed[0])
        printed(r"exited with status -9")
        run(publish.replace("ABC", "XYZ"))
        printed(rf"leads in epoch \d+, pid (?!{killed[1]}\n)\d+\n")
        subscribe = printed(rf"{re.escape(BINARY)} subscribe .*")[0]
        assert "XYZ" in run(subscribe + """ --where '{"symbol":"XYZ"}' --limit 1""")
        printed(r"started again, pid \d+\n")
        program.send_signal(signal.SIGINT)
        assert program.wait(TIMEOUT_S) == 0
    finally:
        program.kill()
    text = output.read_text()
    pids = set(re.findall(r"pid (\d+)", text))
    assert len(pids) == 9, text
    assert [pid for pid in pids if Path("/proc", pid).exists()] == []
    assert not Path(re.search(r"logs are in (\S+)\.", text)[1]).exists()
