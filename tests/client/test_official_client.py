"""The official Python client's publish and subscribe API, on a stream of trades."""

import asyncio
import json
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import quote

import streamcast as sc
import websockets

from support.broker import ADAPTER, AsyncTestCase, Broker, stream

TRADES = {
    "type": "object",
    "properties": {
        "symbol": {"type": "string"},
        "price": {"type": "number"},
        "size": {"type": "integer"},
        "venue": {"type": ["string", "null"]},
        "raw": {"type": ["string", "null"], "contentEncoding": "base16"},
    },
    "required": ["symbol", "price", "size"],
}


def trade(i: int) -> dict:
    symbol, venue = ("AAA", "BBB", "CCC")[i % 3], (None, "X")[i % 2]
    return {"symbol": symbol, "price": i + 0.25, "size": i, "venue": venue, "raw": bytes([i % 256])}


async def refusal(sending) -> Exception | None:
    """Returns the exception raised by a send, or None. `assertRaises` would clear the stack frames of the client's reader."""
    try:
        await sending
    except sc.StreamcastError as error:
        return error
    return None


class OfficialClientApi(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = Broker(stream("trades", TRADES), stream("orders", TRADES, exactly_once=True))
        await self.broker.start()
        self.uri = self.broker.uri("trades")
        self.orders = self.broker.uri("orders")
        self.scratch = tempfile.TemporaryDirectory()

    async def asyncTearDown(self):
        self.scratch.cleanup()
        await self.broker.__aexit__()

    async def test_send_submit_and_send_many_return_offsets_in_order(self):
        async with sc.connect(self.uri) as live, sc.publish(self.uri) as pub:
            self.assertEqual(await pub.send(trade(1)), 1)
            futures = [await pub.submit(trade(i)) for i in range(2, 402)]
            self.assertEqual([await future for future in futures], list(range(2, 402)))
            self.assertEqual(await pub.send_many([trade(i) for i in range(402, 1402)]), list(range(402, 1402)))
            for i in range(1, 1402):
                offset, stamp, row = await live.recv()
                self.assertEqual((offset, row), (i, trade(i)))
                self.assertIsInstance(stamp, int)

    async def test_replay_equals_live(self):
        async with sc.connect(self.uri) as live, sc.publish(self.uri) as pub:
            await pub.send_many([trade(i) for i in range(1, 201)])
            first = [await live.recv() for _ in range(200)]
        async with sc.connect(self.uri, offset=sc.EARLIEST) as replay:
            self.assertEqual([await replay.recv() for _ in range(200)], first)

    async def test_where_filters_live_and_replayed_rows(self):
        where = {"symbol": ["AAA", "BBB"], "venue": None}
        want = [i for i in range(1, 301) if trade(i)["symbol"] != "CCC" and trade(i)["venue"] is None]
        async with sc.connect(self.uri, where=where) as live, sc.publish(self.uri) as pub:
            for start in range(1, 301, 50):
                await pub.send_many([trade(i) for i in range(start, start + 50)])
            self.assertEqual([(await live.recv())[0] for _ in want], want)
        async with sc.connect(self.uri, where=where, offset=1) as replay:
            self.assertEqual([(await replay.recv())[0] for _ in want], want)
        async with sc.connect(self.uri, where={"raw": "0A"}, offset=1) as replay:
            self.assertEqual((await replay.recv())[0], 10)

    async def test_live_row_arrives_promptly_after_an_empty_replay(self):
        async with sc.publish(self.uri) as pub:
            await pub.send_many([trade(i) for i in range(1, 101)])
            async with sc.connect(self.uri, where={"size": 101}, offset=50) as sub:
                # Let the replay finish.
                await asyncio.sleep(0.5)
                await pub.send(trade(101))
                # The timeout is shorter than the 20 s until the next ping, which would flush the row anyway.
                self.assertEqual((await asyncio.wait_for(sub.recv(), 10))[0], 101)

    async def test_cursor_file_is_shared_between_the_cli_and_the_client(self):
        path = Path(self.scratch.name) / "cursor"
        async with sc.publish(self.uri) as pub:
            await pub.send_many([trade(i) for i in range(1, 21)])
        command = [ADAPTER.program(), "subscribe", self.uri, "--offset", "1", "--cursor", path, "--limit", "3", "-q"]
        seen = []
        for _ in range(2):
            seen += [json.loads(line)[0] for line in subprocess.check_output(command, timeout=60).splitlines()]
            async with sc.connect(self.uri, cursor=path) as sub:
                seen += [(await asyncio.wait_for(sub.recv(), 60))[0] for _ in range(3)]
        self.assertEqual(seen, list(range(1, 13)))

    async def test_cursor_resumes_where_the_consumer_was(self):
        path = Path(self.scratch.name) / "cursor"
        async with sc.publish(self.uri) as pub:
            seen = []
            async with sc.connect(self.uri, cursor=path) as sub:
                await pub.send_many([trade(i) for i in range(1, 101)])
                for _ in range(30):
                    seen.append((await sub.recv())[0])
                sub.commit()
            await pub.send_many([trade(i) for i in range(101, 151)])
        async with sc.connect(self.uri, cursor=path) as sub:
            while len(seen) < 150:
                seen.append((await sub.recv())[0])
        self.assertEqual(seen, list(range(1, 151)))

    async def test_concurrent_publishers_and_subscribers_see_one_order(self):
        """Runs ten publishers and ten subscribers at once."""

        async def publish(k: int):
            async with sc.publish(self.uri) as pub:
                return [await future for future in [await pub.submit(trade(k * 1000 + i)) for i in range(200)]]

        async def subscribe(where=None):
            async with sc.connect(self.uri, offset=1, where=where) as sub:
                return [await sub.recv() for _ in range(2000)]

        readers = [asyncio.create_task(subscribe()) for _ in range(10)]
        acks = await asyncio.gather(*(publish(k) for k in range(10)))
        for mine in acks:
            self.assertEqual(mine, sorted(mine))
        self.assertEqual(sorted(offset for mine in acks for offset in mine), list(range(1, 2001)))
        views = await asyncio.gather(*readers)
        for view in views[1:]:
            self.assertEqual(view, views[0])
        for k, mine in enumerate(acks):
            sizes = [row["size"] for _, _, row in views[0] if row["size"] // 1000 == k]
            self.assertEqual(sizes, [k * 1000 + i for i in range(200)])

    async def test_sequence_numbers_deduplicate_and_detect_gaps(self):
        async with sc.publish(self.orders, publisher="desk/1 é") as pub:
            self.assertEqual(await pub.send_many([trade(i) for i in range(1, 51)], seq=1), list(range(1, 51)))
            self.assertEqual(await pub.send(trade(50), seq=50), 50)
            gap = await refusal(pub.send(trade(60), seq=60))
            self.assertIsInstance(gap, sc.SequenceGap)
            self.assertEqual((gap.expected, gap.got), (51, 60))
        async with sc.publish(self.orders, publisher="desk/1 é") as pub:
            self.assertEqual((pub.info.publisher.last_seq, pub.info.publisher.last_offset), (50, 50))

    async def test_rejected_row_error_names_the_column(self):
        async with sc.publish(self.uri) as pub:
            bad = {"symbol": "A", "price": "much", "size": 1}
            unexpected = {"symbol": "A", "price": 1.5, "size": 1, "colour": "red"}
            for row, column in ((bad, "price"), (unexpected, "colour")):
                refused = await refusal(pub.send(row))
                self.assertIsInstance(refused, sc.Rejected)
                self.assertIn(column, str(refused))
            self.assertEqual(await pub.send(trade(1)), 1)

    async def test_filter_with_an_unknown_operator_is_rejected_with_an_untruncated_reason(self):
        with self.assertRaises(websockets.ConnectionClosed) as closed:
            async with websockets.connect(f"{self.uri}?where=" + quote('{"price":{"over":1}}')) as refused:
                await refused.recv()
        self.assertEqual(json.loads(closed.exception.rcvd.reason)["detail"], "where column price: the operator must be gt, gte, lt, lte or prefix")
