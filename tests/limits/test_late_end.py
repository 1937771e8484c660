"""Threads that are in the middle of something when the process is to end."""

import select
import signal
from contextlib import closing
from http.client import HTTPConnection

from broker import PATIENCE_S, A, Broker, eventually, stream
from test_late_shard import CALM_ALLOCATOR, EPOLL_WAITS, Late, held, is_in, names_of_threads

#: The number of futex.
FUTEX = {"x86_64": ("202",), "aarch64": ("98",)}


def main_of(broker) -> str:
    return names_of_threads(broker)[broker.process.pid]


def bring(broker, name: str, step, calls: dict) -> None:
    while not is_in(broker, name, calls):
        step()


class Stop(Late):
    async def test_it_answers_what_was_asked_while_the_answer_before_was_being_sent(self):
        async with Broker(stream("r", A), prefix=CALM_ALLOCATOR) as broker:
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
