"""Stalled subscribers, and the fixtures of backlog and replay tests."""

import asyncio
import os
import time
from pathlib import Path

from support.broker import TIMEOUT_S, Broker, Closed, parsed, with_timeout

TINY = 4096  # receive buffer in bytes; small, so that a peer that does not read soon blocks the broker's sends
WIDE = "x" * 2000


async def drain(peer, last: int | None = None, soon_s: float = 0.5) -> tuple[list[int], Closed | None]:
    """Returns the offsets received and the close, if any. With `last`, stops `soon_s` seconds after that offset."""
    offsets: list[int] = []
    try:
        while last is None or not offsets or offsets[-1] < last:
            offsets += [message[0] for message in parsed(await with_timeout(peer.take()))]
        async with asyncio.timeout(soon_s):
            while True:
                offsets += [message[0] for message in parsed(await peer.take())]
    except Closed as end:
        return offsets, end
    except TimeoutError:
        return offsets, None


async def until_dropped(broker: Broker, text: str) -> None:
    """Publishes `text` to stream `r` repeatedly until a subscriber is dropped as too slow."""
    async with asyncio.timeout(TIMEOUT_S):
        while not any(count for name, count in (await broker.metrics()).items() if "too_slow" in name):
            (reply,) = await broker.publish("r", text)
            assert "ok" in reply, reply


async def until_replay_stalls(broker: Broker) -> None:
    """Waits until a long replay has started and then made no progress for three seconds, so that it counts as stalled."""
    sent, since = 0, time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            sent_request = time.monotonic()
            now = sum(count for name, count in (await broker.metrics()).items() if "sent_bytes_total" in name)
            if now != sent:
                sent, since = now, time.monotonic()
            elif sent > 200_000 and sent_request - since > 3:
                return
            await asyncio.sleep(0.1)


class StalledSubscriber:
    """A subscriber that does not read from its socket until `wake` is called."""

    @classmethod
    async def open(cls, broker: Broker, target: str):
        peer, greeting = await broker.attach(target, receive_buffer=TINY)
        peer.transport.pause_reading()
        return peer, greeting

    @staticmethod
    def wake(peer) -> None:
        peer.transport.resume_reading()


ONE_SHARD = ["--cores", min(os.sched_getaffinity(0))]


def peak_bytes(broker: Broker) -> int:
    """The broker's peak resident memory without its mapped program, whose size depends on the build profile."""
    status = Path(f"/proc/{broker.process.pid}/status").read_text()
    peak, program = (int(status.split(name)[1].split()[0]) << 10 for name in ("VmHWM:", "RssFile:"))
    return peak - program
