"""Starting, stopping and killing the server under test through its adapter."""

import asyncio
import contextlib
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

UNSUPPORTED = 64
OWN_ADAPTER = Path(__file__).resolve().parents[1] / "adapter"

#: Sockets named after recently chosen ports. They reserve those ports against concurrent test processes.
_chosen: list[socket.socket] = []
MAX_CHOSEN = 200


class Unsupported(Exception):
    """The adapter does not implement a verb (exit status 64): the case is skipped."""


class StartFailed(Exception):
    """`serve` exited or never started listening."""


@cache
def own_adapter():
    """Imports the streamcast-uring adapter as a module."""
    loader = SourceFileLoader("conformance_adapter", str(OWN_ADAPTER))
    module = module_from_spec(spec_from_loader(loader.name, loader))
    loader.exec_module(module)
    return module


class Adapter:
    def __init__(self, path: str):
        self.path = Path(path)
        self.command = [sys.executable, str(self.path)] if self.path.suffix == ".py" else [str(self.path)]

    def command_for(self, *words: str) -> list[str]:
        """Returns the command for a verb. Our own adapter is resolved in-process, because Python starts slower than the broker."""
        is_own = self.command == [str(OWN_ADAPTER)]
        return (is_own and own_adapter().command_for(list(words))) or [*self.command, *words]

    def call(self, verb: str, *args: str, timeout: float = 120) -> str:
        """Runs an offline verb and returns its stdout."""
        done = subprocess.run([*self.command, verb, *args], capture_output=True, text=True, timeout=timeout)
        if done.returncode == UNSUPPORTED:
            raise Unsupported(verb)
        if done.returncode != 0:
            raise VerbFailed(f"{verb} exited {done.returncode}: {done.stderr.strip()[-600:]}")
        return done.stdout

    def info(self) -> dict:
        try:
            return json.loads(self.call("info"))
        except (Unsupported, VerbFailed, ValueError):
            return {"name": self.path.name, "reference": False}


class VerbFailed(Exception):
    """An offline verb ended with an error."""


@cache
def dying_with_parent() -> list[str]:
    """Returns a command prefix that kills the child when its parent exits; empty without util-linux.

    A `preexec_fn` would fork this whole process, which is slower than starting a server.
    """
    prefix = ["setpriv", "--pdeathsig", "KILL", "--"]
    return prefix if shutil.which("setpriv") and subprocess.run([*prefix, "true"], capture_output=True).returncode == 0 else []


def spawn(command: list[str], log: Path) -> subprocess.Popen:
    """Starts a server in its own process group. The server is killed when this process exits."""
    with open(log, "ab") as out:
        return subprocess.Popen([*dying_with_parent(), *command], stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True)


def free_port() -> int:
    """Picks a free port below the ephemeral range, so that the kernel cannot assign it while the server is down."""
    if len(_chosen) >= MAX_CHOSEN:
        _chosen.pop(0).close()
    while True:
        port = random.SystemRandom().randrange(10_000, 32_000)
        # Reserve the name before probing, so that the probe never binds a port that another test's server needs.
        with contextlib.suppress(OSError), socket.create_server(f"\0streamcast-test-port-{port}", family=socket.AF_UNIX) as name:
            socket.create_server(("127.0.0.1", port)).close()
            _chosen.append(name.dup())
            return port


class Server:
    """One `serve` process over one root. Restartable on the same root and port."""

    def __init__(self, adapter: Adapter, root: Path, config: dict, prefix: list[str] = ()):
        self.adapter, self.root, self.config = adapter, root, config
        self.prefix = list(prefix)
        self.port = free_port()
        self.process: subprocess.Popen | None = None
        self.log_path = root.parent / f"{root.name}.log"

    async def start(self, timeout: float = 60) -> None:
        self.root.mkdir(parents=True, exist_ok=True)
        path = self.root.parent / f"{self.root.name}.streams.json"
        config = {k: v for k, v in self.config.items()}
        path.write_text(json.dumps(config, indent=1))
        words = ["serve", "--root", str(self.root), "--port", str(self.port), "--streams", str(path)]
        if config.get("registry"):
            words.append("--registry")
        # The adapter needs its own process to see a prefix's effects and to apply CORES.
        is_run = self.prefix or os.environ.get("CORES")
        command = [*self.prefix, *self.adapter.command, *words] if is_run else self.adapter.command_for(*words)
        self.process = spawn(command, self.log_path)
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                if self.process.returncode == UNSUPPORTED:
                    raise Unsupported("serve with these options")
                raise StartFailed(f"serve exited {self.process.returncode}: {self.tail()}")
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", self.port)
            except OSError:
                await asyncio.sleep(0.03)
                continue
            writer.close()
            return
        self.kill()
        raise StartFailed("serve did not listen in time")

    def tail(self) -> str:
        try:
            return self.log_path.read_text(errors="replace").strip()[-400:]
        except OSError:
            return ""

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    async def stop(self, timeout: float = 40) -> int:
        """Sends SIGTERM, waits and returns the exit status."""
        if self.alive:
            self.process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + timeout
        while self.alive and time.monotonic() < deadline:
            await asyncio.sleep(0.02)
        if self.alive:
            self.kill()
            return -9
        return self.process.returncode

    def kill(self) -> None:
        """SIGKILL the process group this runner started (server and its children)."""
        if self.process is not None:
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            self.process.wait()

    def kill_main(self) -> None:
        """SIGKILL the server process alone, as the OOM killer would."""
        if self.alive:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()
