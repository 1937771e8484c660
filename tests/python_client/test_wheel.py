"""The wheel installs in a fresh environment, and runs the README's example there."""

import re
import subprocess
import sys

import pytest

from python_client.market import tick
from support.python_client import REPOSITORY


@pytest.mark.extended
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("source", [f"{REPOSITORY}/clients/python", f"git+file://{REPOSITORY}#subdirectory=clients/python"], ids=["checkout", "git"])
def test_an_installed_client_runs_the_readme_example(source, client, broker, tmp_path, monkeypatch):
    monkeypatch.setenv("CARGO_TARGET_DIR", str(REPOSITORY / "target/wheel"))
    monkeypatch.setenv("STREAMCAST_URL", f"ws://127.0.0.1:{broker.port}")
    subprocess.run([sys.executable, "-m", "venv", tmp_path], check=True)
    subprocess.run([tmp_path / "bin/pip", "install", source], check=True)
    example = re.search(r"```python.*\n((?s:.*?))```", (REPOSITORY / "README.md").read_text())[1].replace(":8765", f":{broker.port}")
    client.publish("trades", tick(1050, "ABC"))
    with subprocess.Popen([tmp_path / "bin/python", "-Iu", "-c", example], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        line = process.stdout.readline()
        process.kill()
    assert "ABC" in line
