"""Loads and backfills through two levels of relays."""

import json

from relay.relay_case import RelayTestCase, take
from support.batch_api_client import in_thread
from support.broker import row


class LoadTests(RelayTestCase):
    async def test_a_relay_keeps_a_backfill_from_its_live_subscribers(self):
        origin, middle, edge = await self.chain()
        await self.publish(origin, 1, 1)
        await self.reached(edge, 2)
        live = [(await self.subscribe(server))[0] for server in (middle, edge)]
        resumed = [(await self.subscribe(server, "?offset=2"))[0] for server in (middle, edge)]
        for numbers, option in (range(2, 5000), "--backfill"), (range(5001, 5004), "--live"):
            file = origin.home / "rows.ndjson"
            file.write_text("\n".join(map(row, numbers)))
            await in_thread(origin.tool, "ingest", "r", str(file), option)
            await self.publish(origin, numbers.stop, 1)
        for peers, expected in (live, range(5000, 5005)), (resumed, range(2, 5005)):
            for peer in peers:
                self.assertEqual([json.loads(frame)[0] for frame in await take(peer, len(expected))], list(expected))

    async def test_a_relay_knows_the_backfills_from_before_its_subscription(self):
        origin = await self.origin()
        for number in 1, 3, 5:
            await self.publish(origin, number, 1)
            file = origin.home / "rows.ndjson"
            file.write_text(row(number + 1))
            await in_thread(origin.tool, "ingest", "r", str(file), "--backfill")
        await self.publish(origin, 7, 1)
        middle = await self.relay(origin)
        for server in await self.relay(middle), middle:
            for query, expected in ("?offset=1&backfills=false", [1, 3, 5, 7]), ("?offset=1", list(range(1, 8))):
                self.assertEqual([json.loads(frame)[0] for frame in await self.frames_of(server, len(expected), query)], expected)
