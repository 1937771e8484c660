"""Starts origins and relays on loopback, and compares what they send."""

import asyncio
import json

from support.broker import ADAPTER, TWO_CORES, A, AsyncTestCase, Broker, Closed, Peer, http, rows, stream, with_timeout


def url(server: Broker) -> str:
    return f"ws://127.0.0.1:{server.port}"


async def take(peer: Peer, count: int) -> list[bytes]:
    return [await with_timeout(peer.first()) for _ in range(count)]


async def until_closed(peer: Peer) -> tuple[list[bytes], Closed]:
    frames = []
    try:
        while True:
            frames += await with_timeout(peer.take())
    except Closed as closed:
        return frames, closed


async def poll(condition) -> None:
    """Waits until the coroutine function `condition` returns a true value."""

    async def wait():
        while not await condition():
            await asyncio.sleep(0.05)

    await with_timeout(wait())


def offsets(frames: list[bytes]) -> list[int]:
    return [json.loads(frame)[0] for frame in frames]


class RelayTestCase(AsyncTestCase):
    async def origin(self, *streams: dict, **settings) -> Broker:
        """A broker, by default with the durable stream `r`."""
        broker = Broker(*(streams or [stream("r", A, max_replay=None)]), args=TWO_CORES, **settings)
        return await self.enterAsyncContext(broker)

    async def relay(self, *upstream: Broker | str, section: dict | None = None, args=(), **settings) -> Broker:
        """A relay with one `[[relay]]` section, which has the keys of `section`."""
        keys = {"upstream": [server if isinstance(server, str) else url(server) for server in upstream], **(section or {})}
        relay = Broker(args=[*TWO_CORES, *args], **settings)
        relay.sections = "[[relay]]\n" + "".join(f"{key} = {ADAPTER.toml(value)}\n" for key, value in keys.items())
        return await self.enterAsyncContext(relay)

    async def chain(self, *streams: dict) -> tuple[Broker, Broker, Broker]:
        """An origin, a relay of it, and a relay of that one, which has a shard on each of its cores."""
        origin = await self.origin(*streams)
        middle = await self.relay(origin)
        return origin, middle, await self.relay(middle, args=["--writer-core", TWO_CORES[1].split(",")[0]])

    async def subscribe(self, server: Broker, query: str = "", name: str = "r", **options) -> tuple[Peer, dict]:
        """Retries after close code 1013, as a client should."""

        async def attempt():
            while True:
                try:
                    return await server.attach(name, query, **options)
                except Closed as closed:
                    if closed.code != 1013:
                        raise
                    await asyncio.sleep(0.05)

        peer, greeting = await with_timeout(attempt())
        self.addCleanup(peer.abort)
        return peer, greeting

    async def refusal(self, server: Broker, query: str = "", name: str = "r") -> tuple[int, str]:
        with self.assertRaises(Closed) as raised:
            await self.subscribe(server, query, name)
        return raised.exception.code, raised.exception.reason

    async def publish(self, server: Broker, first: int, count: int, text: str | None = None, name: str = "r") -> None:
        [reply] = await with_timeout(server.publish(name, rows(first, count, text)))
        self.assertIn("ok", reply)

    async def frames_of(self, server: Broker, count: int, query: str = "?offset=1") -> list[bytes]:
        peer, _ = await self.subscribe(server, query)
        return await take(peer, count)

    async def call(self, server: Broker, method: str, path: str, body: dict | None = None, status=(200, 201, 202)) -> dict:
        data = None if body is None else json.dumps(body).encode()
        response = await http(server.port, method, path, headers={"Content-Type": "application/json"}, body=data)
        self.assertIn(response.code, status, response.text)
        return json.loads(response.text)

    async def metric(self, server: Broker, name: str) -> float:
        return (await server.metrics())[f"streamcast_{name}"]

    async def reached(self, server: Broker, end: int) -> None:
        """Waits until the frontier of `r` is `end`."""

        async def is_reached():
            peer, greeting = await self.subscribe(server)
            peer.abort()
            return greeting["end_offset"] == end

        await poll(is_reached)
