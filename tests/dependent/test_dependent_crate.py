"""A crate with path dependencies gets neither the workspace's lock file nor its profiles or `.cargo/config.toml`."""

import os
import signal
import subprocess

import pytest

from docs.doc_runner import DEFAULT_PORT, load
from harness.server import free_port
from support.settings import REPOSITORY, TARGET

MANIFEST = f"""
[package]
name = "dependent"
version = "0.1.0"
edition = "2024"

[dependencies]
streamcast-uring = {{ path = "{REPOSITORY}" }}
streamcast-client = {{ path = "{REPOSITORY}/crates/client" }}
serde_json = "1"
tokio = {{ version = "1", features = ["full"] }}

[profile.dev]
debug = false
"""


@pytest.mark.timeout(3600)
def test_readme_programs_work_and_commit_with_fdatasync(tmp_path):
    port, sources, target = str(free_port()), tmp_path / "src/bin", TARGET / "dependent"
    sources.mkdir(parents=True)
    (tmp_path / "Cargo.toml").write_text(MANIFEST)
    for block in load("README.md"):
        if block.language == "rust":
            (sources / block.attributes["file"]).write_text(block.code.replace(DEFAULT_PORT, port))
    # `cargo xtask` exports the `[env]` table of the workspace's configuration.
    environment = {name: value for name, value in os.environ.items() if name != "LIBSQLITE3_FLAGS"}
    subprocess.run(["cargo", "build", "--target-dir", target], cwd=tmp_path, env=environment, check=True)

    trace = ["strace", "--daemonize", "--follow-forks", "--decode-fds", "--trace=fdatasync,pwritev2", "--output=syncs"]
    with subprocess.Popen([*trace, target / "debug/embedded"], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as broker:
        try:
            assert broker.stdout.readline() == "Some(1)\n"
            with subprocess.Popen([target / "debug/subscribe"], stdout=subprocess.PIPE, text=True) as subscriber:
                row = subscriber.stdout.readline()
                subscriber.kill()
            assert row == '{"bid":10.5}\n'
            broker.send_signal(signal.SIGINT)
            assert broker.wait(60) == 0
        finally:
            broker.kill()
    assert "journal.db-wal>" in (tmp_path / "syncs").read_text()
