"""A shard that does not answer: streams are taken out of service without it, and what waits for it is bounded. And a late writer."""

import asyncio
import contextlib
import ctypes
import json
import os
import time
import unittest
from http.client import HTTPConnection
from pathlib import Path

from broker import A, PATIENCE_S, TWO_CORES, Broker, Case, Closed, Peer, row, stream
from test_backlog import drain

PTRACE_DETACH, PTRACE_SYSCALL, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 24, 0x4206, 0x4207
ANY_CHILD = 0x40000000  # __WALL


def ptrace(request: int, thread: int) -> int:
    return ctypes.CDLL(None).ptrace(*map(ctypes.c_long, (request, thread, 0, 0)))


@contextlib.contextmanager
def held(broker: Broker, name: str):
    """Holds one thread while the others go on. Gives a function that lets it go into a system call or out of one."""
    tasks = Path(f"/proc/{broker.process.pid}/task").iterdir()
    thread = min(int(task.name) for task in tasks if (task / "comm").read_text().strip() == name)
    if ptrace(PTRACE_SEIZE, thread) != 0:
        raise unittest.SkipTest("ptrace is not allowed here")

    def until_stopped(request: int) -> None:
        ptrace(request, thread)
        os.waitpid(thread, ANY_CHILD)

    until_stopped(PTRACE_INTERRUPT)
    try:
        yield lambda: until_stopped(PTRACE_SYSCALL)
    finally:
        ptrace(PTRACE_DETACH, thread)


def unread_bytes(port: int, peer_port: int) -> int:
    for line in Path("/proc/net/tcp").read_text().splitlines():
        _, local, remote, _, queues, *_ = line.split()
        if local.endswith(f":{port:04X}") and remote.endswith(f":{peer_port:04X}"):
            return int(queues.split(":")[1], 16)
    raise AssertionError("no such connection")


class LateShard(Case):
    def caller(self, broker: Broker):
        """One connection for all calls: a new one would have to be accepted by the shard."""
        api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)))

        def call(method: str, path: str, **body) -> int:
            api.request(method, path, json.dumps(body) if body else None)
            with api.getresponse() as answer:
                answer.read()
                return answer.status

        return call

    async def test_rows_for_which_its_inbox_had_no_room_leave_no_gap(self):
        """256 MiB of other rows fill it. Of these it only hears that there were some, and their subscriber goes on from the log."""
        async with Broker(*(stream(name, A) for name in ("filling", "skipped", "quiet")), args=TWO_CORES) as broker:
            call = self.caller(broker)

            def insert(name: str, count: int, text: str = "") -> None:
                entries = [{"id": 1, "price": 1, "name": text}] * count
                self.assertEqual(call("POST", f"/v1/streams/{name}/entries", entries=entries), 200)

            filling, skipped, quiet = [(await broker.attach(name))[0] for name in ("filling", "skipped", "quiet")]
            filling.transport.pause_reading()
            insert("skipped", 2)
            with held(broker, "shard-0"):
                for _ in range(260):
                    insert("filling", 16, "x" * 65_536)
                insert("skipped", 3)
            for name in "skipped", "quiet":
                await broker.publish(name, row(1))
            self.assertEqual(await asyncio.gather(drain(skipped, 6), drain(quiet, 1)), [([1, 2, 3, 4, 5, 6], None), ([1], None)])
            self.assertGreater((await broker.metrics())['streamcast_demoted_subscribers_total{shard="0"}'], 0)

    async def test_a_row_that_was_read_before_a_deletion_ends_its_publisher_and_is_in_no_other_stream(self):
        async with Broker(args=TWO_CORES) as broker:
            call = self.caller(broker)
            self.assertEqual(call("POST", "/v1/streams", name="old", schema=A), 201)
            publisher, _ = await broker.attach("old", "?publish")
            ports = broker.port, publisher.transport.get_extra_info("sockname")[1]
            with held(broker, "shard-0") as step:
                publisher.send(row(1).encode())
                while not unread_bytes(*ports):
                    time.sleep(0.01)
                while unread_bytes(*ports):
                    step()
                self.assertEqual(call("DELETE", "/v1/streams/old"), 202)
                self.assertEqual(call("POST", "/v1/streams", name="new", schema=A), 201)
            with self.assertRaisesRegex(Closed, "1001"):
                await publisher.first()
            self.assertEqual(await broker.publish("new", row(2)), [{"ok": [1]}])


class LateWriter(Case):
    async def test_a_frame_that_waits_behind_the_claim_of_a_successor_is_not_stored(self):
        async with Broker(stream("r", A, exactly_once=True), args=TWO_CORES) as broker:
            former, _ = await broker.attach("r", "?publish&publisher=p")
            with held(broker, "sc-writer"):
                # The shard has passed the claim on by the time it answers anybody else.
                successor = await Peer.open(broker.port, "/r?publish&publisher=p")
                await broker.attach("r", "?publish")
                former.send(f"[1,{row(1)}]".encode())
                await broker.attach("r", "?publish")
            with self.assertRaisesRegex(Closed, "4409"):
                await former.first()
            self.assertEqual(json.loads(await successor.first())["publisher"]["last_seq"], 0)
            successor.send(f"[1,{row(2)}]".encode())
            self.assertEqual(json.loads(await successor.first()), {"ok": [1]})
            self.assertEqual([found["id"] for _, _, found in await broker.log_of("r")], [2])


if __name__ == "__main__":
    unittest.main()
