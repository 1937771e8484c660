"""A broker subprocess on loopback for the console tests."""

import json
import re
import signal
import subprocess
import tempfile
import threading
import urllib.request
from pathlib import Path

# Compression is enabled because browsers negotiate permessage-deflate.
CONFIG = """
compression = true

[registry]

[[stream]]
name = "fixed"
schema = '{"type":"object","properties":{"id":{"type":"integer"},"note":{"type":["string","null"]}},"required":["id"]}'
"""


class Broker:
    def __init__(self, binary: str, config: str = CONFIG):
        self.binary, self.config = binary, config
        self.folder = tempfile.TemporaryDirectory(prefix="console-broker-")
        self.address, self.process = None, None

    def path(self, name: str) -> Path:
        return Path(self.folder.name) / name

    def start(self) -> None:
        self.path("streamcast.toml").write_text(self.config)
        command = [self.binary, "--config", str(self.path("streamcast.toml")), "--root", str(self.path("root"))]
        command += ["--listen", self.address or "127.0.0.1:0"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        output = []
        for line in self.process.stdout:
            output.append(line)
            if found := re.search(r"listens on http://(\S+)", line):
                self.address = found[1]
                threading.Thread(target=self.process.stdout.read, daemon=True).start()
                return
        raise RuntimeError(f"the broker did not start: {''.join(output)}")

    def command(self, *args: str, stdin: str = "") -> str:
        """Runs a CLI command of the binary and returns its stdout. Raises if it fails."""
        result = subprocess.run([self.binary, *args], input=stdin, capture_output=True, text=True, timeout=60)
        if result.returncode != 0:
            raise RuntimeError(f"{args}: {result.stdout}{result.stderr}")
        return result.stdout.strip()

    def call(self, method: str, path: str, body=None, headers=None):
        """Sends an HTTP request and returns the decoded JSON response."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}{path}", data=data, method=method, headers=headers or {})
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.loads(answer.read())

    def admin(self, operation: str, **members) -> dict:
        return self.call("POST", f"/v1/admin/{operation}", members, {"Content-Type": "application/json"})

    def insert(self, stream: str, entries: list) -> dict:
        return self.call("POST", f"/v1/streams/{stream}/entries", {"entries": entries})

    def reload(self) -> None:
        self.process.send_signal(signal.SIGHUP)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(60)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
