"""nginx and HAProxy on loopback. nginx uses the configuration of the reverse proxy guide."""

import os
import re
import shutil
import socket
import tempfile
import time
import unittest
from pathlib import Path

from harness.server import free_port, spawn
from support.broker import TIMEOUT_S
from support.settings import REPOSITORY

GUIDE = REPOSITORY / "docs/guides/reverse-proxy.md"


class Proxy:
    """A proxy process that listens on `port` until the end of the test."""

    def __init__(self, test: unittest.TestCase):
        self.port = free_port()
        self.home = Path(test.enterContext(tempfile.TemporaryDirectory(prefix="proxy-")))
        self.config, self.process = self.home / "config", None
        test.addCleanup(self.kill)

    def run(self, program: str, *args) -> None:
        self.command = [shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin") or program, *map(str, args)]
        self.start()

    def start(self) -> None:
        self.process = spawn(self.command, self.home / "log")
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", self.port)) == 0:
                    return
            assert self.process.poll() is None and time.monotonic() < deadline, (self.home / "log").read_text()
            time.sleep(0.02)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def nginx(test: unittest.TestCase, upstream_port: int, plain: bool = False) -> Proxy:
    """Serves the upstream below /feeds/ with compression, and an empty page at /blank. `plain` adds a bare proxy_pass at /."""
    proxy = Proxy(test)
    location = re.search(r"```nginx.*?\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1].replace("8765", str(upstream_port))
    other_paths = f"proxy_pass http://127.0.0.1:{upstream_port};" if plain else "return 404;"
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    proxy.config.write_text(f"""
        daemon off; master_process off; pid pid; events {{}}
        http {{
            access_log off; gzip on; gzip_types *; {temporary}
            server {{
                listen 127.0.0.1:{proxy.port};
                location / {{ {other_paths} }}
                location /blank {{ default_type text/html; return 200 "<!doctype html>"; }}
                {location}
            }}
        }}
    """)
    proxy.run("nginx", "-e", "stderr", "-p", proxy.home, "-c", proxy.config)
    return proxy


def haproxy(test: unittest.TestCase, upstream: int | Path, *lines: str, server_options: str = "") -> Proxy:
    """`upstream` is a port or a Unix socket. `lines` are added to the `listen` section."""
    proxy = Proxy(test)
    timeouts = [f"timeout {kind} {TIMEOUT_S}s" for kind in ("connect", "client", "server")]
    address = f"unix@{upstream}" if isinstance(upstream, Path) else f"127.0.0.1:{upstream}"
    server = f"server broker {address} {server_options}"
    proxy.config.write_text("\n".join(["listen main", f"bind 127.0.0.1:{proxy.port}", *timeouts, *lines, server, ""]))
    proxy.run("haproxy", "-db", "-n", "100", "-f", proxy.config)
    return proxy
