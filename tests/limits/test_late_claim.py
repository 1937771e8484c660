"""Claims of one publisher id that shards read out of their order."""

import asyncio
import json
import os
import socket
from pathlib import Path

from broker import A, PATIENCE_S, TWO_CORES, Broker, Peer, eventually, row, stream, tcp_queues
from harness.ws import upgrade
from test_late_shard import CALM_ALLOCATOR, Late, held, thread_of

#: The system call by which a shard asks whether a peer has left.
POLL = {"x86_64": "7", "aarch64": "73"}


class LateClaim(Late):
    """Two attempts of one publisher, at a shard each, of which one is given up."""

    async def asyncSetUp(self):
        if len(os.sched_getaffinity(0)) < 2:
            self.skipTest("two shards need two cores")
        await super().asyncSetUp()
        args = [*TWO_CORES, "--writer-core", TWO_CORES[1].split(",")[1]]
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True), args=args, prefix=CALM_ALLOCATOR))
        self.callers = [self.enterContext(socket.create_connection(("127.0.0.1", self.broker.port), PATIENCE_S)) for _ in range(16)]
        self.asked = upgrade("/r?publish&publisher=p", self.broker.port)
        self.send_to_all(0)
        await eventually(lambda: self.read() == self.callers, "they are not read")
        #: A caller of the first shard and one of the second, with three bytes of their requests sent.
        self.at_first, self.at_second = await self.one_read_without("shard-1", 1), await self.one_read_without("shard-0", 2)

    def send_to_all(self, at: int) -> None:
        for caller in self.callers:
            caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            caller.sendall(self.asked[at : at + 1])

    def read(self) -> list[socket.socket]:
        """The callers of whom nothing is unread."""
        queues = tcp_queues()
        return [caller for caller in self.callers if not queues[self.broker.port, caller.getsockname()[1]][1]]

    async def one_read_without(self, shard: str, at: int) -> socket.socket:
        """A caller of the other shard. One that is not read may be of either."""
        with held(self.broker, shard):
            self.send_to_all(at)
            caller, *_ = await eventually(self.read, "the other shard reads nothing")
        await eventually(lambda: self.read() == self.callers, "they are not read")
        return caller

    def step_to_the_look(self, step) -> None:
        """Has the first shard go on until it asks whether a peer has left."""
        doing = Path(f"/proc/{thread_of(self.broker, 'shard-0')}/syscall")
        while doing.read_text().split()[0] != POLL[os.uname().machine]:
            step()

    async def ask(self, caller: socket.socket) -> Peer:
        _, publisher = await asyncio.get_running_loop().create_connection(Peer, sock=caller.dup())
        publisher.transport.write(self.asked[3:])
        return publisher

    async def test_a_claim_that_was_read_and_then_given_up_supersedes_nobody(self):
        with held(self.broker, "shard-0") as step:
            given_up, again = self.at_first, self.at_second
            given_up.sendall(self.asked[3:])
            self.step_to_the_look(step)
            step()
            given_up.close()
            publisher = await self.ask(again)
            await publisher.first()
        await asyncio.sleep(1)
        publisher.send(f"[1,{row(1)}]".encode())
        self.assertEqual(json.loads(await publisher.first()), {"ok": [1]})

    async def test_a_claim_that_was_given_up_and_is_read_last_keeps_the_name_from_nobody(self):
        with held(self.broker, "sc-writer"):
            with held(self.broker, "shard-0") as step:
                again, given_up = self.at_first, self.at_second
                with held(self.broker, "shard-1"):
                    given_up.sendall(self.asked[3:])
                    given_up.close()
                    publisher = await self.ask(again)
                    self.step_to_the_look(step)
                await asyncio.sleep(0.5)
            await asyncio.sleep(0.5)
        self.assertIn("last_seq", json.loads(await publisher.first())["publisher"])
