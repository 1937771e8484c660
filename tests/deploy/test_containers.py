"""The image, the Helm chart and the compose file. The broker runs with their arguments, but not in a container."""

import asyncio
import json
import re
import shlex
import ssl
import subprocess
import urllib.request
from contextlib import contextmanager

import pytest
import yaml

from deploy.tools import DEPLOY, run
from harness.server import free_port
from support.broker import TIMEOUT_S, http
from support.certificates import certificate
from support.lake_broker import until
from support.settings import BINARY

VALUES = [[], ["--set", "auth.insecure=true"], ["--set", "tls.secretName=tls,auth.apiKeys=false"]]


@contextmanager
def serving(args: list, home):
    log = home / "log"
    with log.open("w") as output, subprocess.Popen([BINARY, *args], stdout=output, stderr=output) as process:
        try:
            until(lambda: "listens on" in log.read_text() or process.poll() is not None, "the broker did not start")
            assert process.poll() is None, log.read_text()
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("account", [None, "s3-writer"])
def test_chart_sets_the_service_account(account):
    values = ["--set", f"serviceAccountName={account}"] if account else []
    objects = {each["kind"]: each for each in yaml.safe_load_all(run("helm", "template", "test", DEPLOY / "helm", *values))}
    assert objects["StatefulSet"]["spec"]["template"]["spec"].get("serviceAccountName") == account


@pytest.mark.parametrize("values", VALUES, ids=["default", "insecure", "tls"])
def test_chart_passes_lint_and_its_broker_answers_the_probes(values, tmp_path):
    run("helm", "lint", "--strict", DEPLOY / "helm", *values)
    objects = {each["kind"]: each for each in yaml.safe_load_all(run("helm", "template", "test", DEPLOY / "helm", *values))}
    pod = objects["StatefulSet"]["spec"]["template"]
    assert objects["Service"]["spec"]["selector"] == pod["metadata"]["labels"]
    [container] = pod["spec"]["containers"]

    cert, key = certificate(tmp_path, "server")
    subprocess.run([BINARY, "keys", "add", "app", "--grant", "data.read=events", "--file", tmp_path / "keys.json"], check=True, capture_output=True)
    contents = {
        "config": objects["ConfigMap"]["data"],
        "auth": {"policy.toml": "", "keys.json": (tmp_path / "keys.json").read_text()},
        "tls": {"tls.crt": cert.read_text(), "tls.key": key.read_text()},
    }
    assert {mount["name"] for mount in container["volumeMounts"]} == {"data", *(volume["name"] for volume in pod["spec"]["volumes"])}
    for mount in container["volumeMounts"]:
        directory = tmp_path / mount["mountPath"].lstrip("/")
        directory.mkdir(parents=True)
        for name, text in contents.get(mount["name"], {}).items():
            (directory / name).write_text(text)

    [declared], address = container["ports"], f"127.0.0.1:{free_port()}"
    args = [arg.replace("=/", f"={tmp_path}/").replace(f"0.0.0.0:{declared['containerPort']}", address) for arg in container["args"]]
    assert f"--listen={address}" in args
    with serving(args, tmp_path):
        for kind in "startup", "readiness", "liveness":
            probe = container[f"{kind}Probe"]["httpGet"]
            assert probe["port"] == declared["name"]
            url = f"{probe['scheme'].lower()}://{address}{probe['path']}"
            with urllib.request.urlopen(url, timeout=TIMEOUT_S, context=ssl.create_default_context(cafile=cert)) as answer:
                assert answer.status == 200


def image_command(home, port: int) -> list[str]:
    """The image's default arguments, with its files below `home`."""
    args = json.loads(re.search(r"^CMD (.*)", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)[1])
    for directory in "etc", "data":
        (home / directory).mkdir()
    return [f"{home}{arg}" if arg.startswith("/") else arg.replace("8765", str(port)) for arg in args]


def status(port: int, path: str, headers: dict) -> int:
    return asyncio.run(http(port, "GET", path, headers=headers)).code


def test_image_does_not_start_without_authentication(tmp_path):
    args = image_command(tmp_path, free_port())
    (tmp_path / "etc/streamcast.toml").write_text("")
    checked = subprocess.run([BINARY, *args, "--check"], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert checked.returncode == 2 and "config_insecure_listen" in checked.stderr


def test_compose_file_is_valid_and_its_broker_needs_a_key(tmp_path):
    project = json.loads(run("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json"))
    assert {port["host_ip"] for service in project["services"].values() for port in service["ports"]} == {"127.0.0.1"}
    broker, port = project["services"]["broker"], free_port()
    args = [arg.replace("0.0.0.0", "127.0.0.1") for arg in image_command(tmp_path, port)]
    for config in broker["configs"]:
        (tmp_path / config["target"].lstrip("/")).write_text(project["configs"][config["source"]]["content"].replace('"/', f'"{tmp_path}/'))
    add_key = shlex.split(re.search(r"run --rm broker (.*)", (DEPLOY / "compose.yaml").read_text())[1])
    key = subprocess.check_output([BINARY, *add_key], cwd=tmp_path / "data", text=True).strip()
    check = [word.replace("8765", str(port)) for word in broker["healthcheck"]["test"][1:]]
    assert subprocess.run(check, capture_output=True, timeout=TIMEOUT_S).returncode != 0
    with serving(args, tmp_path):
        subprocess.run(check, check=True, timeout=TIMEOUT_S)
        assert status(port, "/metrics", {}) == 200
        assert [status(port, "/v1/streams/events/entries", headers) for headers in ({}, {"Authorization": f"Bearer {key}"})] == [401, 200]
