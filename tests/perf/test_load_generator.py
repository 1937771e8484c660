"""Runs shortened load generator scenarios. These tests check that the generator works, not how fast the broker is."""

import os
import re
import subprocess

import pytest

from support.settings import BINARY, REPOSITORY, TARGET

pytestmark = pytest.mark.exclusive

#: The build with debug assertions, which `cargo xtask test perf` creates.
GENERATOR = TARGET / "checked/quick/streamcast-perf"
SCENARIOS = REPOSITORY / "perf/scenarios"
SHORT = ["--repeats", "1", "--time-scale", "0.1"]
#: Exit status of a run that has results but also warnings. Warnings about the machine are acceptable here.
WARNINGS = 2
#: Matches a result file that reports a skipped case or a fault of the broker.
BROKER_FAULT = re.compile(r'"skipped": \[$|the server ended|had invalid messages|never published|were rejected', re.MULTILINE)


def generator(*arguments) -> subprocess.CompletedProcess:
    env = os.environ | {"STREAMCAST_URING": BINARY, "STREAMCAST_URING_OTHER": BINARY}
    done = subprocess.run([GENERATOR, *arguments], cwd=REPOSITORY, env=env, stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    return done


def run_scenario(out, scenario, *options) -> None:
    assert generator("run", scenario, *options, "--out", out, "--data", out / "data").returncode in (0, WARNINGS)
    results = [path.read_text() for path in out.glob("*.json")]
    assert results, "no result file was written"
    for result in results:
        assert not BROKER_FAULT.search(result), result


@pytest.mark.parametrize("scenario", ["a", "d", "e"])
def test_websocket_scenario(scenario, tmp_path):
    run_scenario(tmp_path, SCENARIOS / f"{scenario}.toml", "--peer", "streamcast-uring", *SHORT)


def test_http_scenario(tmp_path):
    cases = ["64 connections, batches of 1", "batches of 100,000, one at a time", "200 http readers and 4 storms"]
    options = ["--peer", "streamcast-uring-http,streamcast-uring-registry", *(f"--case={case}" for case in cases)]
    run_scenario(tmp_path, SCENARIOS / "http.toml", *options, *SHORT)


def test_tls_scenario_with_an_agent(tmp_path):
    agent = f"'{GENERATOR}' agent --address 127.0.0.2 --data '{tmp_path / 'data'}'"
    options = ["--peer", "streamcast-uring-tls", "--case", "1,000 rows a second", "--agent", agent]
    run_scenario(tmp_path, SCENARIOS / "tls.toml", *options, *SHORT)


def test_lake_scenario(tmp_path):
    text = (SCENARIOS / "lake-open.toml").read_text()
    for key, value in ("rows", 200), ("files", 20):
        text = re.sub(rf"^{key} = .*", f"{key} = {value}", text, flags=re.MULTILINE)
    (tmp_path / "few-files.toml").write_text(text)
    run_scenario(tmp_path, tmp_path / "few-files.toml")


@pytest.mark.parametrize("scenario, case", [("d", "window 64"), ("g", "1,000 with equality")])
def test_comparing_a_build_with_itself(scenario, case, tmp_path):
    options = ["--case", case, "--repeats", "2", "--time-scale", "0.1", "--data", tmp_path]
    done = generator("compare", SCENARIOS / f"{scenario}.toml", "streamcast-uring-other", "streamcast-uring", *options)
    assert done.returncode == 0
    assert re.search(r"other [1-9].*; [0-9.]+ times", done.stdout)
