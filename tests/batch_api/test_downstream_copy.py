"""A client can keep an exact copy of a stream from its entries and erasure markers."""

import asyncio
import http.client
import json
import random
import sqlite3
from contextlib import closing

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import Api, in_thread, until
from support.broker import A

PATH = "/v1/streams/s/entries"
NDJSON = {"Accept": "application/x-ndjson"}


class Copy:
    """A downstream copy. `read` is a generator of the stream's items from the copy's cursor on."""

    def __init__(self, read):
        self.read, self.cursor, self.entries = read, "", {}

    def follow(self, port: int) -> None:
        """Applies items until one is an entry with `last`."""
        with closing(Api(port)) as api:
            for item in self.read(api, self.cursor):
                self.cursor = item["cursor"]
                for erased in item.get("entryIds", ()):
                    self.entries.pop(erased, None)
                if "entry" in item:
                    self.entries[item["id"]] = (item["batchId"], item["entry"])
                    if "last" in item["entry"]:
                        return


def by_pages(api: Api, cursor: str):
    while True:
        page = api.read("s", afterCursor=cursor, limit=7, wait=5).json
        assert "error" not in page, page
        yield from sorted(page["entries"] + page.get("erasures", []), key=lambda item: item["offset"])
        cursor = page["cursor"] or ""


def by_lines(**query):
    def read(api: Api, cursor: str):
        while True:
            answer = api.get(PATH, NDJSON, afterCursor=cursor, wait=5, **query)
            yield from map(json.loads, answer.body.splitlines())
            cursor = answer.headers.get("streamcast-cursor", "")

    return read


def by_events(api: Api, cursor: str, query: str = "?erasures=true"):
    with closing(http.client.HTTPConnection("127.0.0.1", api.port, timeout=60)) as connection:
        connection.request("GET", PATH + query, headers={"Accept": "text/event-stream", "Last-Event-ID": cursor})
        event = {}
        for line in connection.getresponse():
            key, _, value = line.decode().rstrip("\n").partition(": ")
            event[key] = value
            if key == "data":
                item = json.loads(value)
                assert (event["id"], event.get("event")) == (item["cursor"], "erasure" if "entryIds" in item else None), event
                event = {}
                yield item


class DownstreamCopyTests(ApiCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.api.create("s")
        self.expected, self.batch_ids, self.dice = {}, [], random.Random(1)

    def insert(self, entries: list) -> list[str]:
        answer = self.api.insert("s", entries).json
        self.batch_ids.append(answer["batchId"])
        self.expected |= {one["id"]: (answer["batchId"], entry) for one, entry in zip(answer["entries"], entries)}
        return [one["id"] for one in answer["entries"]]

    def erase(self, ids: list[str], **members) -> dict:
        answer = self.api.erase("s", **(members or {"entryIds": ids})).json
        self.batch_ids.append(answer["batchId"])
        self.expected = {id: self.expected[id] for id in self.expected.keys() - set(ids)}
        return answer

    def change(self) -> None:
        for _ in range(15):
            self.insert([{"k": self.dice.randrange(20)} for _ in range(self.dice.randint(3, 20))])
            if self.dice.random() < 0.5:
                self.erase(self.dice.sample(sorted(id for id, (_, entry) in self.expected.items() if "k" in entry), 3))
            else:
                key = self.dice.randrange(20)
                self.erase([id for id, (_, entry) in self.expected.items() if entry.get("k") == key], where={"k": key})
        self.insert([{"last": True}])

    async def test_copies_follow_live_and_resume_after_sealing_and_a_restart(self):
        copies = [Copy(read) for read in (by_pages, by_lines(), by_lines(limit=5), by_events)]

        async def follow() -> None:
            await asyncio.gather(*(in_thread(copy.follow, self.broker.port) for copy in copies))

        await asyncio.gather(follow(), in_thread(self.change))
        self.assertEqual([copy.entries for copy in copies], [self.expected] * 4)
        self.change()
        await self.offline("flush", "s")
        with closing(sqlite3.connect(self.broker.root / "journal.db")) as journal:
            until(lambda: journal.execute("SELECT count(*) FROM batches_1").fetchone() == (0,))
        await follow()
        self.assertEqual([copy.entries for copy in copies], [self.expected] * 4)
        self.assertEqual(self.batch_ids, sorted(set(self.batch_ids)))

    async def test_markers_and_batch_ids_cross_a_migration(self):
        self.api.create("m", schema=A)
        batch = self.api.insert("m", [{"id": number, "price": 1} for number in range(3)]).json
        ids = [one["id"] for one in batch["entries"]]
        self.api.erase("m", entryIds=ids[:1])
        path = self.broker.home / "wider.json"
        path.write_text(json.dumps(A | {"properties": A["properties"] | {"more": {"type": ["string", "null"]}}}))
        self.broker.tool("migrate", "m", "--schema", str(path))
        self.api.erase("m", entryIds=ids[:2])
        page = self.api.read("m", afterCursor=batch["startCursor"]).json
        self.assertEqual([(one["id"], one["batchId"]) for one in page["entries"]], [(ids[2], batch["batchId"])])
        self.assertEqual([marker["entryIds"] for marker in page["erasures"]], [ids[:1], ids[1:2]])

    async def test_concurrent_batches_keep_their_own_ids(self):
        def insert(writer: int) -> list[str]:
            with closing(Api(self.broker.port)) as api:
                return [api.insert("s", [{"w": writer, "n": number}] * 2).json["batchId"] for number in range(20)]

        frames = self.broker.publish("s", *["{}"] * 50)
        *ids, _ = await asyncio.gather(*(in_thread(insert, writer) for writer in range(4)), frames)
        batches = {}
        for one in self.api.everything("s", limit=3):
            batches.setdefault(one["batchId"], []).append(one["entry"])
        self.assertEqual(list(batches), sorted(batches))
        for writer in range(4):
            self.assertEqual([batches[id] for id in ids[writer]], [[{"w": writer, "n": number}] * 2 for number in range(20)])

    async def test_marker_ends_a_long_poll_whatever_the_filter(self):
        ids = self.insert([{"k": 1}, {"k": 2}])
        with closing(Api(self.broker.port)) as api:
            head = api.read("s").json["head"]
            poll = asyncio.create_task(in_thread(api.read, "s", after=head, wait=30, where='{"k":3}'))
            await asyncio.sleep(0.1)
            erasure = self.erase(ids[:1])
            page = (await poll).json
        [marker] = page["erasures"]
        self.assertEqual((marker["entryIds"], marker["batchId"], marker["cursor"]), (ids[:1], erasure["batchId"], page["cursor"]))

    async def test_marker_larger_than_a_chunk_is_delivered_between_its_neighbors(self):
        ids = self.insert([{}] * 20_002)
        self.erase(ids[1:-1])
        self.insert([{"last": True}])
        items = [json.loads(line) for line in self.api.get(PATH, NDJSON, erasures="true").body.splitlines()]
        self.assertEqual([item["offset"] for item in items], [1, 20_002, 20_003, 20_004])
        self.assertEqual(items[2]["entryIds"], ids[1:-1])

    async def test_clients_that_do_not_ask_for_markers_get_only_entries(self):
        self.erase(self.insert([{"k": 1}, {"k": 2}])[:1])
        self.insert([{"k": 3}])
        self.assertEqual([json.loads(line)["offset"] for line in self.api.get(PATH, NDJSON).body.splitlines()], [2, 4])
        with closing(by_events(self.api, "", query="")) as events:
            self.assertEqual([next(events)["offset"] for _ in range(2)], [2, 4])
        self.assertNotIn("erasures", self.api.read("s", erasures="false").json)
        arrow = {"Accept": "application/vnd.apache.arrow.stream"}
        for answer in self.api.read("s", erasures=1), self.api.read("s", after="", afterCursor=""), self.api.get(PATH, arrow, erasures="true"):
            self.assertEqual(answer.code, (400, "invalid_request"))

    async def test_upgrade_keeps_the_ids_of_earlier_erasures(self):
        before = self.erase(self.insert([{"k": 1}, {"k": 2}])[:1])["batchId"]
        self.api.close()
        self.assertEqual(await self.broker.stop(), 0)
        with closing(sqlite3.connect(self.broker.root / "journal.db")) as journal, journal:
            journal.execute("INSERT INTO offset_batch_ids SELECT id, end_offset FROM streams")
        await self.broker.start()
        self.insert([{"k": 3}])
        page = self.api.read("s").json
        # The earlier layout has the marker's offset, 3, above 11 bits that derive from the stream.
        earlier = self.api.get("/v1/streams/s/erasures").json["erasures"][0]["batchId"]
        self.assertEqual((earlier[:13], int(earlier[-12:], 16) >> 11, page["erasures"][0]["batchId"]), (before[:13], 3, earlier))
        self.assertEqual(page["entries"][-1]["batchId"], self.batch_ids[-1])
