"""Shutdown while the HTTP thread or the writer is paused in the middle of its work."""

import asyncio
import os
import select
import signal
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from support.broker import TIMEOUT_S, A, Broker, eventually, stream
from support.paused_threads import (
    EPOLL_WAITS,
    PRESIZED_ARENAS,
    PausedThreadTestCase,
    is_in_syscall,
    names_of_threads,
    paused_thread,
    thread_of,
    unread_bytes,
)

#: System call number of futex.
FUTEX = {"x86_64": ("202",), "aarch64": ("98",)}
PF_EXITING = 4


def main_of(broker) -> str:
    return names_of_threads(broker)[broker.process.pid]


def is_exiting(thread: int) -> bool:
    """Returns whether the thread is exiting. This is true before a join returns; the thread stays in /proc a little longer."""
    try:
        return bool(int(Path(f"/proc/{thread}/stat").read_text().rpartition(")")[2].split()[6]) & PF_EXITING)
    except (FileNotFoundError, ProcessLookupError):
        return True


def step_until_syscall(broker: Broker, name: str, step, calls: dict) -> None:
    while not is_in_syscall(broker, name, calls):
        step()


class ShutdownWithPausedHttpThread(PausedThreadTestCase):
    async def test_requests_received_while_the_http_thread_was_paused_are_answered(self):
        """Covers an established connection and ones handed over by a shard. Runs on one core, where HTTP is not deprioritized."""
        async with Broker(stream("r", A), args=["--cores", str(min(os.sched_getaffinity(0)))]) as broker:
            kept, *_ = callers = [HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S) for _ in range(9)]
            kept.request("GET", "/healthz")
            kept.getresponse().read()
            with paused_thread(broker, "http") as step:
                # Pause in epoll, so the thread is not mid-response and holds no lock that shutdown needs.
                step_until_syscall(broker, "http", step, EPOLL_WAITS)
                for caller in callers:
                    self.enterContext(closing(caller)).request("GET", "/healthz")
                ports = [caller.sock.getsockname()[1] for caller in callers[1:]]
                await eventually(lambda: not any(unread_bytes(broker.port, port) for port in ports), "the broker did not read the requests")
                broker.signal(signal.SIGTERM)
                await eventually(lambda: "sc-writer" not in names_of_threads(broker).values(), "shutdown did not progress")
                await asyncio.sleep(0.7)  # Longer than the shutdown grace period for requests.
            self.assertEqual([caller.getresponse().status for caller in callers], [200] * len(callers))


class ShutdownRaces(PausedThreadTestCase):
    async def test_request_received_while_the_previous_response_was_being_sent_is_answered(self):
        """The HTTP thread gets half a second for this. Runs on one core, where HTTP is not deprioritized."""
        async with Broker(stream("r", A), args=["--cores", str(min(os.sched_getaffinity(0)))], prefix=PRESIZED_ARENAS) as broker:
            await self.ready_caller(broker)
            kept = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)))
            kept.request("GET", "/healthz")
            kept.getresponse().read()
            with paused_thread(broker, "http") as step:
                step_until_syscall(broker, "http", step, EPOLL_WAITS)
                kept.request("GET", "/healthz")
                while not select.select([kept.sock], [], [], 0)[0]:
                    step()
                kept.getresponse().read()
                kept.request("GET", "/healthz")
                broker.signal(signal.SIGTERM)
                await eventually(lambda: "shard-0" not in names_of_threads(broker).values(), "shutdown did not progress")
                await eventually(lambda: is_in_syscall(broker, main_of(broker), FUTEX), "shutdown did not wait for the HTTP thread")
            self.assertEqual(kept.getresponse().status, 200)

    async def test_unfinished_cleanup_of_a_deleted_stream_is_not_a_shutdown_error(self):
        async with Broker(stream("r", A), registry={}, prefix=PRESIZED_ARENAS, stop_timeout_s=TIMEOUT_S) as broker:
            call, writer = await self.ready_caller(broker), thread_of(broker, "sc-writer")
            self.assertEqual(call("POST", "/v1/streams", name="s"), 201)
            deleter = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)))
            with ExitStack() as http:
                with paused_thread(broker, "sc-writer") as step:
                    deleter.request("DELETE", "/v1/streams/s")
                    # The deletion reads the journal, stops serving the stream, and only then commits.
                    while call("GET", "/v1/streams/s") == 200:
                        step()
                    step_until_syscall(broker, "http", http.enter_context(paused_thread(broker, "http")), EPOLL_WAITS)
                await eventually(lambda: not (broker.root / "s").exists(), "the stream was not deleted")
                with paused_thread(broker, main_of(broker)) as step:
                    broker.signal(signal.SIGTERM)
                    while not is_exiting(writer):
                        step()
                    http.close()
                    await eventually(lambda: "cannot purge deleted stream" in broker.log_path.read_text(), "the cleanup was not attempted")
            await eventually(lambda: not broker.alive, "the broker did not exit")
            self.assertEqual(broker.process.returncode, 0)
            self.assertNotIn("ERROR", broker.log_path.read_text())
