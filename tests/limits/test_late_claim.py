"""Claims of one publisher id that shards read out of their order."""

import asyncio
import json
import os
import socket
from pathlib import Path

from broker import A, PATIENCE_S, TWO_CORES, Broker, Peer, eventually, row, stream
from harness.ws import upgrade
from test_late_shard import CALM_ALLOCATOR, Late, held, thread_of, unread_bytes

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
        for caller in self.callers:
            caller.sendall(self.asked[:1])
        await eventually(lambda: not any(map(self.is_unread, self.callers)), "they are not read")

    def is_unread(self, caller: socket.socket) -> bool:
        return unread_bytes(self.broker.port, caller.getsockname()[1]) > 0

    async def one_of_each(self) -> tuple[socket.socket, socket.socket]:
        """A caller of the shard that is held and one of the other, with two bytes of their requests sent."""
        for caller in self.callers:
            caller.sendall(self.asked[1:2])
        await eventually(lambda: not all(map(self.is_unread, self.callers)), "the other shard reads nothing")
        await asyncio.sleep(1)
        return next(filter(self.is_unread, self.callers)), next(caller for caller in self.callers if not self.is_unread(caller))

    def step_to_the_look(self, step) -> None:
        """Has the first shard go on until it asks whether a peer has left."""
        doing = Path(f"/proc/{thread_of(self.broker, 'shard-0')}/syscall")
        while doing.read_text().split()[0] != POLL[os.uname().machine]:
            step()

    async def ask(self, caller: socket.socket) -> Peer:
        _, publisher = await asyncio.get_running_loop().create_connection(Peer, sock=caller.dup())
        publisher.transport.write(self.asked[2:])
        return publisher

    async def test_a_claim_that_was_read_and_then_given_up_supersedes_nobody(self):
        with held(self.broker, "shard-0") as step:
            given_up, again = await self.one_of_each()
            given_up.sendall(self.asked[2:])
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
                again, given_up = await self.one_of_each()
                with held(self.broker, "shard-1"):
                    given_up.sendall(self.asked[2:])
                    given_up.close()
                    publisher = await self.ask(again)
                    self.step_to_the_look(step)
                await asyncio.sleep(0.5)
            await asyncio.sleep(0.5)
        self.assertIn("last_seq", json.loads(await publisher.first())["publisher"])
