"""Ranges, prefixes and paths in `where`, live, in replays, over HTTP and in erasures."""

import json

from subscriptions.filter_case import TRADES, FilterCase, trade
from support.broker import Closed, stream, wait_for_metric

#: Filters and the ids from 1 to 20 that they select.
ANY_STREAM = {
    '{"price":{"gte":10,"lt":20}}': [4, 5, 6],
    '{"id":{"gt":17.5}}': [18, 19, 20],
    '{"data.symbol":"BTC-EUR","id":{"lte":8}}': [2, 5, 8],
    '{"data.symbol":{"prefix":"BTC"},"id":[1,2,3,4]}': [2, 3],
    '{"data.symbol":{"gt":"BTC-USD"},"price":{"lt":26}}': [1, 4, 10],
}
TYPED = {
    '{"size":{"gt":"8.5","lte":10.5}}': [9, 10],
    '{"size":{"gt":19.499999999999999999999}}': [19, 20],
    '{"size":[2.5,"3.500"]}': [2, 3],
    '{"at":{"gt":"2025-01-01T01:00:18+01:00"}}': [19, 20],
    '{"at":"2024-12-31T19:00:05-05:00"}': [5],
    '{"ms":{"gte":1735689602000,"lt":"2025-01-01T00:00:04Z"}}': [2, 3],
}


class Filters(FilterCase):
    async def test_every_reader_selects_the_same_rows(self):
        cases = [("any", *case) for case in ANY_STREAM.items()] + [("t", *case) for case in (ANY_STREAM | TYPED).items()]
        live = [await self.attach(name, where=where) for name, where, _ in cases]
        # The second copy of the rows shows that nothing follows the matches of the first.
        for name in ("t", "any", "t", "any"):
            self.insert(name, map(trade, range(1, 21)))
        for (name, where, ids), (peer, _) in zip(cases, live):
            self.assertEqual(await self.rows(peer, 2 * len(ids)), [trade(n) for n in ids * 2], where)
        for source in ("journal", "files"):
            for name, where, ids in cases:
                with self.subTest(source=source, stream=name, where=where):
                    expected = [trade(n) for n in ids * 2]
                    self.assertEqual(await self.replay(name, len(expected), where=where), expected)
                    self.assertEqual(self.read(name, where=where), expected)
            if source == "journal":
                self.broker.tool("flush", "any")
                await self.offline("flush", "t")
        where = '{"data.symbol":{"prefix":"ETH"},"price":{"gt":5}}'
        self.assertEqual(self.subscribe(self.broker.uri("t"), 2, "--where", where)[0], [trade(4), trade(10)])

    async def test_equal_requests_share_a_feed(self):
        equal = [
            '{"price":{"gte":10,"lt":20},"data.symbol":{"prefix":"B"},"at":{"gt":"2025-01-01T00:00:00Z"},"size":4.5}',
            '{"size":["4.50"], "at":{"gt":"2025-01-01T02:00:00.0+02:00"},"data.symbol":{"prefix":"\\u0042"},"price":{"lt":2e1,"gte":10.0}}',
        ]
        feeds = next(name for name in await self.broker.metrics() if name.startswith("streamcast_feeds"))
        peers = []
        for count, more in enumerate([{}, {"columns": "id"}, {"columns": "id,price"}], 1):
            peers += [await self.attach("t", where=where, **more) for where in equal * 2]
            await wait_for_metric(self.broker, feeds, lambda value: value >= count)
            self.assertEqual((await self.broker.metrics())[feeds], count)

    async def test_invalid_filter_is_refused_alike_everywhere(self):
        self.insert("t", [trade(1)])
        for where, detail in [
            ({"price": {"over": 1}}, "where column price: the operator must be gt, gte, lt, lte or prefix"),
            ({"price": {"gte": "10"}}, "where column price: the bound must be a number"),
            ({"data.nope": 1}, "where column data.nope: no such column"),
            ({"at": {"lt": "2026-01-01"}}, "where column at: expected an RFC 3339 timestamp with an offset"),
        ]:
            self.assertEqual(await self.refusal("t", where=json.dumps(where)), detail)
            for answer in self.api.read("t", where=json.dumps(where)), self.api.erase("t", where=where):
                self.assertEqual((*answer.code, answer.json["error"]["message"]), (400, "invalid_where", detail))
        self.assertEqual(self.read("t"), [trade(1)])

    async def test_rows_from_before_a_migration_are_filtered_and_erased(self):
        self.insert("any", [trade(1) | {"at": "2025-01-01T01:00:01+01:00", "size": 1.5}, trade(2), trade(9)])
        await self.migrate("any", TRADES)
        self.insert("any", [trade(1), trade(2), trade(10)])
        for where in {"at": "2025-01-01T00:00:01Z"}, {"size": "1.5"}, {"size": {"lt": 2}}:
            self.assertEqual([row["id"] for row in await self.replay("any", 2, where=json.dumps(where))], [1, 1], where)
            self.assertEqual([row["id"] for row in self.read("any", where=json.dumps(where))], [1, 1], where)
        self.assertEqual(self.api.erase("any", where={"at": {"lt": "2025-01-01T00:00:02Z"}}).json["erased"], 2)
        # As a double, this bound would be 9.5 and exclude row 9.
        body = '{"where":{"size":{"gt":9.49999999999999999999},"data.venue":"x"}}'
        self.assertEqual(self.api.call("POST", "/v1/streams/any/erasures", body).json["erased"], 2)
        self.assertEqual(self.read("any"), [trade(2)] * 2)


class ConflationByPath(FilterCase):
    streams = (stream("t", TRADES, max_replay=10),)

    async def test_latest_row_per_struct_field(self):
        live, _ = await self.attach("t", conflate="data.symbol")
        self.insert("t", map(trade, range(1, 31)))
        latest = [trade(28), trade(29), trade(30)]
        self.assertEqual(await self.rows(live, 3), latest)
        replayed, _ = await self.attach("t", conflate="data.symbol", offset=22)
        self.assertEqual(await self.rows(replayed, 3), latest)
        rows, notes = self.subscribe(self.broker.uri("t", "?conflate=data.symbol"), 3)
        self.assertIn("over HTTP", notes)
        self.assertEqual(rows, latest)


class FilterMemoryLimit(FilterCase):
    settings = {"max_shard_filter_bytes": "1MiB"}

    async def test_bounds_and_projections_count_against_the_limit(self):
        # Each of these is charged about 240 KB.
        large = [{"where": json.dumps({"s": {"prefix": "x" * 40_000}})}, {"columns": "x" * 15_000}]
        peers = [await self.attach("any", **query) for query in large * 2]
        for query in large:
            with self.assertRaises(Closed) as closed:
                await self.attach("any", **query)
            self.assertEqual(closed.exception.code, 1013)
        peers.append(await self.attach("any", where='{"s":{"prefix":"x"}}', columns="s"))
