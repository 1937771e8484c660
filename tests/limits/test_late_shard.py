"""A stream is taken out of service without a shard that does not answer. What that shard has read by then goes nowhere."""

import contextlib
import ctypes
import json
import os
import time
import unittest
from http.client import HTTPConnection
from pathlib import Path

from broker import A, PATIENCE_S, TWO_CORES, Broker, Case, Closed, row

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
    async def test_a_row_that_was_read_before_a_deletion_ends_its_publisher_and_is_in_no_other_stream(self):
        async with Broker(args=TWO_CORES) as broker:
            # One connection for all: a new one would have to be accepted by the shard.
            api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)))

            def call(method: str, path: str, **body) -> int:
                api.request(method, path, json.dumps(body) if body else None)
                with api.getresponse() as answer:
                    answer.read()
                    return answer.status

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


if __name__ == "__main__":
    unittest.main()
