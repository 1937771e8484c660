"""Base class for tests that run stream commands against a broker or its data root."""

import json

from support.broker import Broker, Closed, Peer, parsed, with_timeout
from support.cli_case import CliTestCase


class AdminTestCase(CliTestCase):
    def location(self, broker: Broker) -> tuple:
        """The options that select the broker. These use its Unix socket if it runs, and its data root otherwise."""
        return "--config", broker.home / "streamcast.toml", "--root", broker.root

    def admin(self, broker: Broker, *args, **options):
        return self.command(*args, *self.location(broker), **options)

    async def result(self, broker: Broker, *args) -> dict:
        return json.loads(await self.admin(broker, *args, "--json"))

    async def states(self, broker: Broker) -> dict[str, str]:
        return {it["name"]: it["state"] for it in map(json.loads, (await self.admin(broker, "streams", "--json")).splitlines())}

    async def subscribe(self, broker: Broker, name: str, query: str = "") -> Peer:
        peer, _ = await broker.attach(name, query)
        self.addCleanup(peer.close)
        return peer

    async def assert_closed(self, peer: Peer, code: int) -> None:
        with self.assertRaises(Closed) as closed:
            while True:
                await with_timeout(peer.take())
        self.assertEqual(closed.exception.code, code)


async def receive_ids(peer: Peer, count: int) -> list[int]:
    found = []
    while len(found) < count:
        found += [row["id"] for _, _, row in parsed(await with_timeout(peer.take()))]
    return found
