"""Builds clients/js with its pinned tools, and runs its Node.js tests with both WebSocket implementations."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from support import node
from support.settings import BINARY, REPOSITORY

PACKAGE = REPOSITORY / "clients" / "js"
pytestmark = pytest.mark.xdist_group("js")


def run(directory: Path, *command) -> None:
    path = f"{node.program().parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "STREAMCAST_BIN": str(Path(BINARY).resolve())}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr


def compiled(package: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in (package / "dist").iterdir()}


@pytest.fixture(scope="module")
def package(tmp_path_factory) -> Path:
    """A copy of the package, built from its sources."""
    copy = tmp_path_factory.mktemp("js") / "package"
    shutil.copytree(PACKAGE, copy, ignore=shutil.ignore_patterns("node_modules", "dist"))
    run(copy, "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
    run(copy, "npm", "run", "build")
    return copy


def test_committed_build_is_current(package):
    assert compiled(PACKAGE) == compiled(package), "run `npm ci && npm run build` in clients/js"


@pytest.mark.parametrize("flags", [[], ["--no-experimental-websocket"]], ids=["global", "ws"])
@pytest.mark.parametrize("name", ["subscription", "publisher", "feed"])
def test_client(package, name, flags):
    run(package, "node", *flags, "--test", "--test-timeout=300000", f"test/{name}.test.js")


def test_merged_replay(package):
    run(package, "node", "--test", "--test-timeout=300000", "test/replay.test.js")
