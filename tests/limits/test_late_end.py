"""Threads that are in the middle of something when the process is to end."""

import asyncio
import os
import select
import signal
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from broker import PATIENCE_S, A, Broker, eventually, stream
from test_late_shard import CALM_ALLOCATOR, EPOLL_WAITS, Late, held, is_in, names_of_threads, thread_of, unread_bytes

#: The number of futex.
FUTEX = {"x86_64": ("202",), "aarch64": ("98",)}
PF_EXITING = 4


def main_of(broker) -> str:
    return names_of_threads(broker)[broker.process.pid]


def is_over(thread: int) -> bool:
    """From before whoever waits for it goes on. It is listed for a while after that."""
    try:
        return bool(int(Path(f"/proc/{thread}/stat").read_text().rpartition(")")[2].split()[6]) & PF_EXITING)
    except (FileNotFoundError, ProcessLookupError):
        return True


def bring(broker: Broker, name: str, step, calls: dict) -> None:
    while not is_in(broker, name, calls):
        step()


class LateHttp(Late):
    async def test_a_stop_answers_what_was_asked_while_it_had_no_core(self):
        """On a connection that it has, and on those that a shard has handed over. On a core of its own it does not stand back."""
        async with Broker(stream("r", A), args=["--cores", str(min(os.sched_getaffinity(0)))]) as broker:
            kept, *_ = callers = [HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S) for _ in range(9)]
            kept.request("GET", "/healthz")
            kept.getresponse().read()
            with held(broker, "http") as step:
                # Not in the middle of the first answer, nor with a lock that the stop needs.
                bring(broker, "http", step, EPOLL_WAITS)
                for caller in callers:
                    self.enterContext(closing(caller)).request("GET", "/healthz")
                ports = [caller.sock.getsockname()[1] for caller in callers[1:]]
                await eventually(lambda: not any(unread_bytes(broker.port, port) for port in ports), "they are not read")
                broker.signal(signal.SIGTERM)
                await eventually(lambda: "sc-writer" not in names_of_threads(broker).values(), "it does not stop")
                await asyncio.sleep(0.7)  # Longer than requests get at the end.
            self.assertEqual([caller.getresponse().status for caller in callers], [200] * len(callers))


class Stop(Late):
    async def test_it_answers_what_was_asked_while_the_answer_before_was_being_sent(self):
        """HTTP has half a second for that. On a core of its own it does not stand back."""
        async with Broker(stream("r", A), args=["--cores", str(min(os.sched_getaffinity(0)))], prefix=CALM_ALLOCATOR) as broker:
            await self.ready_caller(broker)
            kept = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)))
            kept.request("GET", "/healthz")
            kept.getresponse().read()
            with held(broker, "http") as step:
                bring(broker, "http", step, EPOLL_WAITS)
                kept.request("GET", "/healthz")
                while not select.select([kept.sock], [], [], 0)[0]:
                    step()
                kept.getresponse().read()
                kept.request("GET", "/healthz")
                broker.signal(signal.SIGTERM)
                await eventually(lambda: "shard-0" not in names_of_threads(broker).values(), "it does not stop")
                await eventually(lambda: is_in(broker, main_of(broker), FUTEX), "it does not wait for HTTP")
            self.assertEqual(kept.getresponse().status, 200)

    async def test_a_deleted_stream_that_is_not_cleared_by_then_is_no_error(self):
        async with Broker(stream("r", A), prefix=CALM_ALLOCATOR, stop_timeout_s=PATIENCE_S) as broker:
            call, writer = await self.ready_caller(broker), thread_of(broker, "sc-writer")
            self.assertEqual(call("POST", "/v1/streams", name="s"), 201)
            deleter = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)))
            with ExitStack() as http:
                with held(broker, "sc-writer"):
                    deleter.request("DELETE", "/v1/streams/s")
                    await eventually(lambda: call("GET", "/v1/streams/s") != 200, "it is still served")
                    bring(broker, "http", http.enter_context(held(broker, "http")), EPOLL_WAITS)
                await eventually(lambda: not (broker.root / "s").exists(), "it is not deleted")
                with held(broker, main_of(broker)) as step:
                    broker.signal(signal.SIGTERM)
                    while not is_over(writer):
                        step()
                    http.close()
                    await eventually(lambda: "cannot be cleared yet" in broker.log_path.read_text(), "nobody clears it")
            await eventually(lambda: not broker.alive, "it still runs")
            self.assertEqual(broker.process.returncode, 0)
            self.assertNotIn("ERROR", broker.log_path.read_text())
