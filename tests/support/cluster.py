"""A replication group of three nodes with its S3 server, etcd cluster and HAProxy.

    with s3.Server(BUCKET) as store, Cluster("etcd", directory, store, streams="...") as cluster:
        cluster.start()
        cluster.leader().kill()
"""

import http.client
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from harness.server import free_port, spawn
from support import etcd, s3
from support.broker import metrics
from support.settings import BINARY, REPOSITORY

#: The bucket of `s3.shared()`, which can therefore be the store.
BUCKET = "tables"
HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
TIMEOUT_S = 300


class Host(NamedTuple):
    """A machine: its IP address, and the prefix that runs a command on it."""

    address: str = "127.0.0.1"
    prefix: Sequence[str] = ()


class Service:
    """A restartable server process, whose output goes to `NAME.log`."""

    def __init__(self, name: str, host: Host, directory: Path):
        self.name, self.host, self.port = name, host, free_port()
        self.address = f"{host.address}:{self.port}"
        self.log_path = directory / f"{name}.log"
        self.command: list[str] = []
        #: None while the service is stopped on purpose.
        self.process: subprocess.Popen | None = None

    def start(self) -> None:
        self.process = spawn([*self.host.prefix, *self.command], self.log_path)

    def kill(self) -> None:
        process, self.process = self.process, None
        if process:
            process.kill()
            process.wait()

    def has_exited(self) -> bool:
        """Whether the process has ended for another reason than `kill`."""
        return self.process is not None and self.process.poll() is not None

    def assert_running(self) -> None:
        assert not self.has_exited(), f"{self.name} exited with {self.process.returncode}:\n{self.log_path.read_text()[-2000:]}"

    def get(self, path: str) -> str | None:
        """The body of a response with status 200, if one arrives within a second."""
        try:
            with closing(http.client.HTTPConnection(self.host.address, self.port, timeout=1)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.read().decode() if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None


class Node(Service):
    """A broker."""

    def __init__(self, name: str, host: Host, directory: Path, program: list[str]):
        super().__init__(name, host, directory)
        self.root, self.config_path = directory / name, directory / f"{name}.toml"
        self.program, self.command = program, [*program, "--config", str(self.config_path)]

    def replication(self, metric: str) -> float:
        """The metric `streamcast_replication_METRIC`, or 0 if the node does not answer."""
        return metrics(self.get("/metrics") or "").get(f"streamcast_replication_{metric}", 0)

    def run(self, *args) -> subprocess.CompletedProcess:
        """Runs a command of the binary against this node, through the admin socket in its data root."""
        return subprocess.run([*self.program, *args, "--config", self.config_path], capture_output=True, text=True, timeout=TIMEOUT_S)


class Cluster:
    """The servers of one group. Entering starts etcd and writes the configurations; `start` starts the rest.

    `mode` is the replication mode. `replication` is added to that section, and `streams` to the end of each configuration.
    `host` returns the machine for a named server. The nodes reach the store at `endpoint`, if that is given.
    """

    def __init__(self, mode: str, directory: Path, store: s3.Server, *, streams: str, replication: str = "",
                 host: Callable[[str], Host] = lambda name: Host(), binary: str = BINARY, endpoint: str | None = None):
        self.mode, self.directory, self.store, self.binary = mode, directory, store, binary
        self.streams, self.replication = streams, replication
        self.url = f"s3://{BUCKET}/{uuid.uuid4().hex[:8]}"
        self.etcd = etcd.Cluster(host=host) if mode == "etcd" else None
        self.nodes = [Node(name, host(name), directory, with_environment(store.environment(endpoint), binary)) for name in "abc"]
        self.proxy = Service("haproxy", host("haproxy"), directory)
        self._stack = ExitStack()

    def __enter__(self) -> "Cluster":
        for node in self.nodes:
            node.config_path.write_text(self._configuration(node))
        addresses = {f"STREAMCAST_NODE_{node.name.upper()}": node.address for node in self.nodes}
        addresses["STREAMCAST_LISTEN"] = self.proxy.address
        self.proxy.command = with_environment(addresses, HAPROXY, "-db", "-n", "1000", "-f", REPOSITORY / "deploy/haproxy.cfg")
        if self.etcd:
            self._stack.enter_context(self.etcd)
        for service in *self.nodes, self.proxy:
            self._stack.callback(service.kill)
        return self

    def __exit__(self, *_) -> None:
        self._stack.close()

    def _configuration(self, node: Node) -> str:
        cores = sorted(os.sched_getaffinity(0))[:2]
        lines = [f"root = '{node.root}'", f"listen = '{node.address}'", f"published = '{self.url}/tables'"]
        # Background threads that share a core with the writer have a low priority, and would starve on a busy machine.
        lines += [f"cores = '{cores[0]}'", f"background_cores = '{cores[-1]}'"]
        if node.host != Host():
            lines += ["insecure = true", "[s3]", "allow_http = true"]
        if self.mode != "off":
            lines += ["[replication]", f"mode = '{self.mode}'", f"url = '{self.url}'", f"node = '{node.name}'", self.replication]
        if self.mode in ("bucket", "etcd"):
            lines.append(f"advertise = 'http://{node.address}'")
        if self.etcd:
            lines.append(f"endpoints = {self.etcd.endpoints}")
        return "\n".join([*lines, self.streams, ""])

    def start(self, *services: Service) -> None:
        """Starts the given servers, or all nodes and HAProxy, one after the other, and waits until each is ready."""
        for service in services or (*self.nodes, self.proxy):
            service.start()
            self.wait_until(lambda: service.get("/readyz"), f"{service.name} is not ready")

    def leader(self) -> Node:
        """Waits until a node leads. A replaced leader may not know it yet, so the highest epoch decides."""
        leaders = self.wait_until(lambda: [node for node in self.nodes if node.replication("leader")], "no node leads")
        return max(leaders, key=lambda node: node.replication("epoch"))

    def wait_until(self, condition: Callable, failure: str):
        deadline = time.monotonic() + TIMEOUT_S
        while not (result := condition()):
            self.assert_running()
            assert time.monotonic() < deadline, f"{failure} after {TIMEOUT_S} s"
            time.sleep(0.1)
        return result

    def assert_running(self) -> None:
        for service in *self.nodes, self.proxy:
            service.assert_running()


def with_environment(variables: dict[str, str], *command) -> list[str]:
    return ["env", *(f"{name}={value}" for name, value in variables.items()), *map(str, command)]
