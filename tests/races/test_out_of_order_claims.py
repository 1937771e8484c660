"""Claims of one publisher id that two shards read out of order."""

import asyncio
import json
import os
import socket
from pathlib import Path

from harness.ws import upgrade
from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, Peer, eventually, row, stream, tcp_queues
from support.paused_threads import PRESIZED_ARENAS, PausedThreadTestCase, paused_thread, thread_of

#: Number of the poll system call, which a shard uses to check whether a peer has disconnected.
POLL = {"x86_64": "7", "aarch64": "73"}


class OutOfOrderClaims(PausedThreadTestCase):
    """One publisher connects twice, once to each shard, and abandons one of the connections."""

    async def asyncSetUp(self):
        if len(os.sched_getaffinity(0)) < 2:
            self.skipTest("two shards need two cores")
        await super().asyncSetUp()
        args = [*TWO_CORES, "--writer-core", TWO_CORES[1].split(",")[1]]
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True), args=args, prefix=PRESIZED_ARENAS))
        self.callers = [self.enterContext(socket.create_connection(("127.0.0.1", self.broker.port), TIMEOUT_S)) for _ in range(16)]
        self.asked = upgrade("/r?publish&publisher=p", self.broker.port)
        self.send_to_all(0)
        await eventually(lambda: self.read() == self.callers, "the broker did not read the requests")
        #: One connection on each shard, each with three bytes of its request sent.
        self.at_first, self.at_second = await self.connection_on_other_shard("shard-1", 1), await self.connection_on_other_shard("shard-0", 2)

    def send_to_all(self, at: int) -> None:
        for caller in self.callers:
            caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            caller.sendall(self.asked[at : at + 1])

    def read(self) -> list[socket.socket]:
        """Returns the connections whose bytes the broker has read completely."""
        queues = tcp_queues()
        return [caller for caller in self.callers if not queues[self.broker.port, caller.getsockname()[1]][1]]

    async def connection_on_other_shard(self, shard: str, at: int) -> socket.socket:
        """Pauses `shard` and returns a connection that is still being read, which must belong to the other shard."""
        with paused_thread(self.broker, shard):
            self.send_to_all(at)
            caller, *_ = await eventually(self.read, "the other shard read no request")
        await eventually(lambda: self.read() == self.callers, "the broker did not read the requests")
        return caller

    def step_until_poll(self, step) -> None:
        """Single-steps shard 0 until it checks whether a peer has disconnected."""
        doing = Path(f"/proc/{thread_of(self.broker, 'shard-0')}/syscall")
        while doing.read_text().split()[0] != POLL[os.uname().machine]:
            step()

    async def ask(self, caller: socket.socket) -> Peer:
        _, publisher = await asyncio.get_running_loop().create_connection(Peer, sock=caller.dup())
        publisher.transport.write(self.asked[3:])
        return publisher

    async def test_claim_abandoned_after_it_was_read_does_not_supersede_the_publisher(self):
        with paused_thread(self.broker, "shard-0") as step:
            abandoned, again = self.at_first, self.at_second
            abandoned.sendall(self.asked[3:])
            self.step_until_poll(step)
            step()
            abandoned.close()
            publisher = await self.ask(again)
            await publisher.first()
        await asyncio.sleep(1)
        publisher.send(f"[1,{row(1)}]".encode())
        self.assertEqual(json.loads(await publisher.first()), {"ok": [1]})

    async def test_abandoned_claim_that_is_read_last_does_not_block_the_publisher_id(self):
        with paused_thread(self.broker, "sc-writer"):
            with paused_thread(self.broker, "shard-0") as step:
                again, abandoned = self.at_first, self.at_second
                with paused_thread(self.broker, "shard-1"):
                    abandoned.sendall(self.asked[3:])
                    abandoned.close()
                    publisher = await self.ask(again)
                    self.step_until_poll(step)
                await asyncio.sleep(0.5)
            await asyncio.sleep(0.5)
        self.assertIn("last_seq", json.loads(await publisher.first())["publisher"])
