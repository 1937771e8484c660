"""Runs Helm and Compose from conda-forge, and promtool from Debian, because conda-forge's Prometheus lacks it."""

import fcntl
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from support.conda import PROGRAMS, programs
from support.settings import REPOSITORY

DEPLOY = REPOSITORY / "deploy"
CONDA_PACKAGES = {"helm": ("kubernetes-helm", "4.2.0"), "docker-compose": ("docker-compose", "5.5.1")}


def promtool() -> Path:
    """Returns the path of promtool. Debian's package is unpacked, since installing it would start a server."""
    if installed := shutil.which("promtool"):
        return Path(installed)
    if not shutil.which("apt-get"):
        pytest.skip("promtool is missing")
    PROGRAMS.mkdir(exist_ok=True)
    with open(PROGRAMS / "promtool.lock", "w") as lock, tempfile.TemporaryDirectory(dir=PROGRAMS) as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (PROGRAMS / "promtool").exists():
            # Debian 13 moved the program into a package of its own.
            script = """download() { apt-get download promtool || apt-get download prometheus; }
                { download || { apt-get update -qq && download; }; } && dpkg-deb --extract ./*.deb ."""
            subprocess.run(["sh", "-c", script], cwd=scratch, check=True)
            Path(scratch, "usr/bin/promtool").rename(PROGRAMS / "promtool")
    return PROGRAMS / "promtool"


def run(program: str, *args) -> str:
    """Returns the standard output of a command that must succeed."""
    path = promtool() if program == "promtool" else programs(*CONDA_PACKAGES[program]) / program
    done = subprocess.run([path, *args], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
