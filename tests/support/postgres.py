"""A PostgreSQL server from conda-forge, on loopback."""

import contextlib
import itertools
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg

from harness.server import dying_with_parent, free_port
from support import conda
from support.certificates import certificate

VERSION = "18.6"
NOBODY = 65534
START_TIMEOUT_S = 60


class Postgres:
    """The server offers TLS with the self-signed `certificate`."""

    def __init__(self, certificate: Path):
        self.port, self.certificate, self.password = free_port(), certificate, secrets.token_hex()
        self._numbers = itertools.count()

    def url(self) -> str:
        return f"postgres://test:{self.password}@127.0.0.1:{self.port}/postgres?sslmode=disable"

    def create_schema(self) -> str:
        """Returns a URL whose tables are in a new schema, which is much cheaper than a new database."""
        name = f"test{next(self._numbers)}"
        with psycopg.connect(self.url(), autocommit=True) as connection:
            connection.execute(f"CREATE SCHEMA {name}")
        return f"{self.url()}&options=-csearch_path%3D{name}"


@contextlib.contextmanager
def running_postgres():
    programs = conda.programs("postgresql", VERSION)
    with tempfile.TemporaryDirectory(prefix="postgres-") as name:
        home = Path(name)
        cert, key = certificate(home, "server")
        server, prefix = Postgres(cert), []
        (home / "password").write_text(server.password)
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root. The capability lets it read its programs below a private directory.
            prefix = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--securebits=+no_setuid_fixup"]
            prefix += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--"]
            for path in (home, cert, key):
                shutil.chown(path, NOBODY, NOBODY)
        initdb = [programs / "initdb", "-D", "data", "-U", "test", "--auth=password", "--pwfile=password", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run([*prefix, *initdb], cwd=home, check=True, stdout=subprocess.DEVNULL)
        # The tests never kill PostgreSQL, so it need not sync.
        settings = dict(port=server.port, listen_addresses="127.0.0.1", unix_socket_directories="", fsync="off", ssl="on", ssl_cert_file=cert, ssl_key_file=key)
        command = [programs / "postgres", "-D", "data", *(f"--{name}={value}" for name, value in settings.items())]
        process = subprocess.Popen([*prefix, *dying_with_parent(), *command], cwd=home)
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while subprocess.run([programs / "pg_isready", "-q", "-d", server.url()]).returncode != 0:
                assert process.poll() is None and time.monotonic() < deadline, "PostgreSQL did not start"
                time.sleep(0.05)
            yield server
        finally:
            process.send_signal(signal.SIGQUIT)
            process.wait()
