"""Runs the batch API walkthrough from the documentation and compares the output."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from support.broker import ADAPTER, AsyncTestCase
from support.settings import REPOSITORY

#: Runs in a private network namespace, because the walkthrough uses the default port.
UNSHARE_NET = ["unshare", "--map-root-user", "--net"]

#: Runs inside the namespace: brings up loopback, starts the broker and runs the code blocks in order.
DRIVER = """
import fcntl, os, socket, struct, subprocess, sys, time
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any:
    fcntl.ioctl(any, 0x8914, struct.pack("16sh14x", b"lo", 1))
broker = subprocess.Popen(["streamcast-uring"], stdout=open("broker.log", "w"), stderr=subprocess.STDOUT)
try:
    for _ in range(600):
        try:
            socket.create_connection(("127.0.0.1", 8765)).close()
            break
        except OSError:
            assert broker.poll() is None, open("broker.log").read()
            time.sleep(0.05)
    sys.exit(subprocess.run(["bash", "walk.sh"]).returncode)
finally:
    broker.terminate()
    broker.wait()
"""
SEPARATOR = "== the next block =="


def walk() -> list[tuple[str, str, str]]:
    """Returns (language, code, expected output) for each code block of the walkthrough."""
    section = (REPOSITORY / "docs/reference/http-api.md").read_text().split("## Batch API examples\n")[1].split("\n## ")[0]
    return re.findall(r"^```(bash|python)\n(.*?)^```\n+```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def shape(text: str) -> str:
    """Normalizes output: replaces ids, cursors and timestamps with placeholders and removes whitespace."""
    text = re.sub(r"\b(str|cur|ent)_[\w…-]+", r"\1", text)
    text = re.sub(r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "uuid", text)
    text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z", "time", text)
    text = re.sub(r'"ts":\d+', '"ts"', text)
    text = re.sub(r'"purgedAt":(null|"time")', '"purgedAt"', text)
    return re.sub(r"\s+", "", text)


def run(directory: Path, parts: list[tuple[str, str, str]]) -> list[str]:
    """Runs the code blocks in `directory` and returns the output of each."""
    (directory / "streamcast.toml").write_text("")
    tools = directory / "tools"
    tools.mkdir()
    (tools / "streamcast-uring").symlink_to(ADAPTER.program().resolve())
    (tools / "python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (tools / "python").chmod(0o755)
    script = ["set -euo pipefail"]
    for number, (language, text, _) in enumerate(parts):
        (directory / f"block{number}.py").write_text(text)
        script += [text if language == "bash" else f"python block{number}.py", f"echo; echo '{SEPARATOR}'"]
    # One second of SSE is too short on a busy machine; at 15 s a keep-alive comment would appear.
    (directory / "walk.sh").write_text("\n".join(script).replace(" -m 1 ", " -m 10 "))
    env = os.environ | {"PATH": f"{tools}:{os.environ['PATH']}"}
    done = subprocess.run([*UNSHARE_NET, sys.executable, "-c", DRIVER], cwd=directory, env=env, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr + (directory / "broker.log").read_text()
    return done.stdout.split(SEPARATOR)[: len(parts)]


def alone() -> bool:
    try:
        return subprocess.run([*UNSHARE_NET, "true"], capture_output=True).returncode == 0
    except OSError:
        return False


@unittest.skipUnless(shutil.which("curl") and alone(), "needs curl and a private network namespace")
class DocumentedWalkthroughTests(AsyncTestCase):
    async def test_walkthrough_output_matches_documentation(self):
        parts = walk()
        directory = Path(tempfile.mkdtemp(prefix="walk-"))
        try:
            printed = await asyncio.to_thread(run, directory, parts)
        finally:
            shutil.rmtree(directory, ignore_errors=True)
        for (_, text, expected), found in zip(parts, printed):
            with self.subTest(block=text):
                self.assertEqual(shape(found), shape(expected))

    async def test_walkthrough_covers_every_endpoint(self):
        text = "".join(text for _, text, _ in walk())
        for call in [
            r"curl -s \$S -d", r"curl -s \$S/events/entries -d", r'curl -s "\$S\?', r"curl -s \$S/events *#", r"entries\?limit=", r"wait=",
            r"where=", "text/event-stream", "last-event-id", "x-ndjson", "vnd.apache.arrow.stream", r"/erasures -d", r"/erasures *#", "-X PATCH",
            "-X DELETE", r"/retention -d", r"/retention *#", r"streamcast\.connect",
        ]:
            self.assertRegex(text, call)
