"""Checks the Rust dependencies against deny.toml."""

import os
import subprocess

import pytest

from support.conda import programs
from support.settings import REPOSITORY


def cargo_deny(*arguments: str, timeout: float | None = None) -> subprocess.CompletedProcess:
    path = f"{programs('cargo-deny', '0.19.0')}:{os.environ['PATH']}"
    command = ["cargo", "deny", "--locked", "check", *arguments]
    return subprocess.run(command, cwd=REPOSITORY, env=os.environ | {"PATH": path}, capture_output=True, text=True, timeout=timeout)


def test_bans_licenses_and_sources():
    done = cargo_deny("bans", "licenses", "sources")
    assert done.returncode == 0, done.stderr


def test_advisories():
    try:
        done = cargo_deny("advisories", timeout=120)
    except subprocess.TimeoutExpired:
        done = None
    if done is None or "failed to fetch advisory database" in done.stderr:
        done = cargo_deny("--disable-fetch", "advisories")
    if "failed to open advisory database" in done.stderr:
        pytest.skip("the advisory database is unreachable, and $CARGO_HOME/advisory-dbs has no copy")
    assert done.returncode == 0, done.stderr
