"""Pauses individual broker threads and inspects their state, to force races deterministically."""

import contextlib
import ctypes
import json
import os
import threading
import time
import unittest
from http.client import HTTPConnection
from pathlib import Path

from support.broker import (
    TIMEOUT_S,
    AsyncTestCase,
    Broker,
    eventually,
    tcp_queues,
)

PTRACE_DETACH, PTRACE_SYSCALL, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 24, 0x4206, 0x4207
ANY_CHILD = 0x40000000  # __WALL
#: Command prefix for a broker that is single-stepped. glibc resizes an arena under a lock that also blocks other threads' frees,
#: so each arena is allocated at its full size up front.
PRESIZED_ARENAS = ["env", f"MALLOC_TOP_PAD_={64 << 20}", f"MALLOC_MMAP_THRESHOLD_={32 << 20}"]
#: System call numbers of epoll_wait and epoll_pwait, and of fcntl.
EPOLL_WAITS, FCNTL = {"x86_64": ("232", "281"), "aarch64": ("22",)}, {"x86_64": ("72",), "aarch64": ("25",)}
QUEUED_ROWS = 'streamcast_stream_queued_rows{stream="r"}'


def ptrace(request: int, thread: int) -> int:
    return ctypes.CDLL(None).ptrace(*map(ctypes.c_long, (request, thread, 0, 0)))


def names_of_threads(broker: Broker) -> dict[int, str]:
    names = {}
    for task in Path(f"/proc/{broker.process.pid}/task").iterdir():
        # Idle pool threads may exit during the scan.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            names[int(task.name)] = (task / "comm").read_text().strip()
    return names


def thread_of(broker: Broker, name: str) -> int:
    """Returns the id of the oldest thread with this name, waiting until one has named itself. /proc lists threads by age; ids can wrap."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (threads := [thread for thread, found in names_of_threads(broker).items() if found == name]):
        assert time.monotonic() < deadline, f"no thread named {name}"
        time.sleep(0.01)
    return threads[0]


def is_in_syscall(broker: Broker, name: str, calls: dict) -> bool:
    return Path(f"/proc/{thread_of(broker, name)}/syscall").read_text().split()[0] in calls[os.uname().machine]


def has_ended(broker: Broker) -> bool:
    """Returns whether the process has exited. Works while a thread is traced, when `wait` would not return."""
    return ") Z " in Path(f"/proc/{broker.process.pid}/stat").read_text()


@contextlib.contextmanager
def paused_thread(broker: Broker, name: str):
    """Pauses one broker thread with ptrace. Yields a function that runs it to the next system call entry or exit."""
    thread = thread_of(broker, name)
    if ptrace(PTRACE_SEIZE, thread) != 0:
        raise unittest.SkipTest("ptrace is not allowed here")

    def until_stopped(request: int) -> None:
        ptrace(request, thread)
        os.waitpid(thread, ANY_CHILD)

    # The watchdog turns a step or a stepping loop that never ends into a failure instead of a hang.
    watchdog = threading.Timer(5 * TIMEOUT_S, broker.process.kill)
    watchdog.start()
    try:
        until_stopped(PTRACE_INTERRUPT)
        yield lambda: until_stopped(PTRACE_SYSCALL)
    finally:
        watchdog.cancel()
        if ptrace(PTRACE_DETACH, thread) != 0:
            # The process has exited. Reap the traced thread, or the exit is never reported to the parent.
            os.waitpid(thread, ANY_CHILD)


def unread_bytes(port: int, peer_port: int) -> int:
    return tcp_queues()[port, peer_port][1]


class PausedThreadTestCase(AsyncTestCase):
    def caller(self, broker: Broker):
        """Returns a request function that reuses one HTTP connection, since a paused shard accepts no new ones."""
        api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)))

        def call(method: str, path: str, **body) -> int:
            api.request(method, path, json.dumps(body) if body else None)
            with api.getresponse() as answer:
                self.last_body = answer.read()
                return answer.status

        return call

    async def ready_caller(self, broker: Broker):
        """Like `caller`, but connects and waits for `/readyz`. A shard starts answering slightly before readiness."""
        call = self.caller(broker)
        await eventually(lambda: call("GET", "/readyz") == 200, "the broker did not become ready")
        return call
