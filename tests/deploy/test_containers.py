"""The Helm chart and the compose file. The broker runs with their arguments, but not in a container."""

import json
import ssl
import subprocess
import urllib.request
from contextlib import contextmanager

import pytest
import yaml

from deploy.tools import DEPLOY, run
from harness.server import free_port
from support.broker import TIMEOUT_S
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


def test_compose_file_is_valid_and_its_health_check_works(tmp_path):
    project = json.loads(run("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json"))
    assert {port["host_ip"] for service in project["services"].values() for port in service["ports"]} == {"127.0.0.1"}
    config, port = tmp_path / "streamcast.toml", free_port()
    config.write_text(project["configs"]["broker"]["content"])
    check = [word.replace("8765", str(port)) for word in project["services"]["broker"]["healthcheck"]["test"][1:]]
    assert subprocess.run(check, capture_output=True, timeout=TIMEOUT_S).returncode != 0
    with serving(["--config", config, "--root", tmp_path / "root", "--listen", f"127.0.0.1:{port}", "--insecure"], tmp_path):
        subprocess.run(check, check=True, timeout=TIMEOUT_S)
