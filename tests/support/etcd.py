"""An etcd cluster from conda-forge, on loopback.

    with etcd.Cluster() as cluster:
        cluster.leader().freeze()
"""

import base64
import http.client
import json
import os
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from pathlib import Path

from harness.server import dying_with_parent, free_port
from support import conda
from support.settings import REPOSITORY

VERSION = "3.4.16"
SETTINGS = REPOSITORY / "deploy/etcd.env"
TIMEOUT_S = 60
#: The gRPC status of a read at a compacted revision.
OUT_OF_RANGE = 11


class Member:
    def __init__(self, name: str, directory: Path, address: str = "127.0.0.1", prefix=()):
        self.name, self.directory, self.process = name, directory, None
        self.address, self.port, self.prefix = address, free_port(), prefix
        #: Variables that override `deploy/etcd.env`.
        self.settings: dict[str, str] = {}
        self.tls: ssl.SSLContext | None = None
        self.endpoint, self.peer_url = f"http://{address}:{self.port}", f"http://{address}:{free_port()}"

    def start(self, members: list["Member"]) -> None:
        command = [
            conda.programs("etcd", VERSION) / "etcd", f"--name={self.name}", f"--data-dir={self.directory / self.name}",
            f"--listen-client-urls={self.endpoint}", f"--advertise-client-urls={self.endpoint}",
            f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in members)]
        settings = dict(line.split("=", 1) for line in SETTINGS.read_text().splitlines() if line.startswith("ETCD_"))
        with open(self.directory / f"{self.name}.log", "ab") as log:
            self.process = subprocess.Popen([*dying_with_parent(), *self.prefix, *command], env=os.environ | settings | self.settings,
                                            stdout=log, stderr=log)

    def require_tls(self, authority: Path, server: tuple[Path, Path], client: tuple[Path, Path]) -> None:
        """Makes the member serve TLS, only to clients with a certificate from `authority`. Call it before `start`."""
        self.endpoint = self.endpoint.replace("http:", "https:")
        self.settings |= {"ETCD_CERT_FILE": str(server[0]), "ETCD_KEY_FILE": str(server[1]),
                          "ETCD_TRUSTED_CA_FILE": str(authority), "ETCD_CLIENT_CERT_AUTH": "true"}
        self.tls = ssl.create_default_context(cafile=authority)
        self.tls.load_cert_chain(*client)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        self.process = None

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def call(self, method: str, request: dict, timeout_s: float = 2) -> dict:
        """Calls the JSON gateway. Returns `{}` if the member does not answer."""
        if self.tls:
            connection = http.client.HTTPSConnection(self.address, self.port, timeout=timeout_s, context=self.tls)
        else:
            connection = http.client.HTTPConnection(self.address, self.port, timeout=timeout_s)
        try:
            connection.request("POST", f"/v3/{method}", json.dumps(request))
            return json.load(connection.getresponse())
        except (OSError, ValueError, http.client.HTTPException):
            return {}
        finally:
            connection.close()


class Cluster:
    def __init__(self, size: int = 3, host=lambda name: ()):
        """`host` returns the address and the command prefix of the named member, if it is not on loopback."""
        self.directory = Path(tempfile.mkdtemp(prefix="etcd-"))
        self.members = [Member(f"m{index}", self.directory, *host(f"m{index}")) for index in range(size)]

    @property
    def endpoints(self) -> list[str]:
        return [member.endpoint for member in self.members]

    def require_login(self, user: str, password: str) -> None:
        """Turns authentication on, with `user` in the role `root`."""
        steps = [("role/add", {"name": "root"})]
        for name in "root", user:
            steps += [("user/add", {"name": name, "password": password}), ("user/grant", {"user": name, "role": "root"})]
        for method, request in [*steps, ("enable", {})]:
            answer = self.members[0].call(f"auth/{method}", request, TIMEOUT_S)
            assert "header" in answer, (method, answer)

    def heal(self) -> None:
        """Starts or thaws every member, and waits until each serves linearizable reads."""
        for member in self.members:
            if member.process:
                member.process.send_signal(signal.SIGCONT)
            else:
                member.start(self.members)
        for member in self.members:
            self._wait(lambda: "header" in member.call("kv/range", {"key": "AA=="}))

    def leader(self) -> Member:
        def leads(member: Member) -> bool:
            status = member.call("maintenance/status", {})
            return "leader" in status and status["leader"] == status["header"]["member_id"]

        return self._wait(lambda: next(filter(leads, self.members), None))

    def range(self, prefix: str, **options) -> dict:
        """The first member's answer to a request for the keys that start with `prefix`."""
        key, end = (base64.b64encode(prefix.encode() + suffix).decode() for suffix in (b"", b"\xff"))
        request = {"key": key, "range_end": end, "keys_only": True, **options}

        def attempt() -> dict | None:
            answer = self.members[0].call("kv/range", request)
            return answer if "header" in answer or answer.get("code") == OUT_OF_RANGE else None

        return self._wait(attempt)

    def _wait(self, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not (result := condition()):
            if time.monotonic() > deadline:
                logs = "\n".join(log.read_text(errors="replace")[-1000:] for log in self.directory.glob("*.log"))
                raise TimeoutError(f"etcd is not ready:\n{logs}")
            time.sleep(0.1)
        return result

    def __enter__(self) -> "Cluster":
        try:
            self.heal()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_) -> None:
        for member in self.members:
            member.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
