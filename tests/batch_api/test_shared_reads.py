"""Shared reads: concurrent HTTP readers of a busy stream are served together, and each gets every entry once, in order."""

import asyncio
import json
import re

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import in_thread
from support.broker import TIMEOUT_S

ENTRIES = 300
READERS = 24
PATH = "/v1/streams/busy/entries"


async def by_events(port: int) -> list[int]:
    """Returns the offsets received as server-sent events, reconnecting twice with Last-Event-ID."""
    found, last = [], None
    while len(found) < ENTRIES:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 24)
        resume = f"Last-Event-ID: {last}\r\n" if last else ""
        writer.write(f"GET {PATH} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n{resume}\r\n".encode())
        until = len(found) + ENTRIES // 3
        while len(found) < min(until, ENTRIES):
            line = await reader.readline()
            if line.startswith(b"id: "):
                last = line[4:].strip().decode()
            elif line.startswith(b"data: "):
                found.append(json.loads(line[6:])["offset"])
        writer.close()
    return found


async def by_pages(port: int) -> list[int]:
    """Returns the offsets received by long polling."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 24)
    found, after = [], ""
    while len(found) < ENTRIES:
        writer.write(f"GET {PATH}?wait=20&after={after} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
        page = json.loads(await reader.readexactly(length))
        found += [one["offset"] for one in page["entries"]]
        after = page["cursor"] or ""
    writer.close()
    return found


class BusyStreamReadTests(ApiCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.api.create("busy")

    def insert_all(self) -> None:
        for number in range(ENTRIES):
            self.assertEqual(self.api.insert("busy", [{"n": number}], returnEntryIds=False).status, 200)

    async def test_every_reader_receives_every_entry_in_order(self):
        kinds = [by_events, by_pages] * (READERS // 2)
        readers = [asyncio.create_task(kind(self.broker.port)) for kind in kinds]
        await in_thread(self.insert_all)
        for found in await asyncio.wait_for(asyncio.gather(*readers), TIMEOUT_S):
            self.assertEqual(found, list(range(1, ENTRIES + 1)))

    async def test_read_after_insert_sees_that_insert(self):
        """A shared read never serves a request from a state older than the request."""
        readers = [asyncio.create_task(by_pages(self.broker.port)) for _ in range(4)]

        def change_and_look() -> None:
            inserted = None
            for number in range(ENTRIES):
                before = inserted["committedCursor"] if inserted else ""
                inserted = self.api.insert("busy", [{"n": number}]).json
                if number % 20 == 0:
                    for wait in (0, 5):
                        page = self.api.read("busy", after=before, wait=wait).json
                        self.assertEqual([one["offset"] for one in page["entries"]], [inserted["offset"]])

        await in_thread(change_and_look)
        await asyncio.wait_for(asyncio.gather(*readers), TIMEOUT_S)

    async def test_shared_read_never_returns_erased_entry(self):
        erased = set()
        seen_after = []

        def erase_and_look() -> None:
            cursor = ""
            for number in range(150):
                answer = self.api.insert("busy", [{"n": number}]).json
                entry = answer["entries"][0]
                if number % 5 == 0:
                    self.assertEqual(self.api.erase("busy", entryIds=[entry["id"]]).json["erased"], 1)
                    erased.add(entry["offset"])
                page = self.api.read("busy", after=cursor, wait=5 if number % 5 else 0).json
                seen_after.extend(one["offset"] for one in page["entries"])
                cursor = page["cursor"] or ""

        await in_thread(erase_and_look)
        self.assertEqual(erased & set(seen_after), set())
        self.assertEqual(len(seen_after), 120)


class LaggingReaderTests(ApiCase):
    """Many readers that reconnect at the same time, far behind the head."""

    ROWS, FOLLOWERS = 5_500, 40

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.api.create("busy")
        self.api.insert("busy", [{"n": number} for number in range(self.ROWS)], returnEntryIds=False)

    async def ask(self, query: str, fields: str = "") -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port, limit=1 << 24)
        self.addCleanup(writer.close)
        writer.write(f"GET {PATH}?{query} HTTP/1.0\r\n{fields}\r\n".encode())
        return reader

    async def rows_read(self) -> float:
        return (await self.broker.metrics())["streamcast_replay_rows_total"]

    async def test_sse_readers_at_different_offsets_share_reads(self):
        async def follow(first: int) -> None:
            reader = await self.ask(f"offset={first}", "Accept: text/event-stream\r\n")
            text = await reader.readuntil(b'{"n":%d}}' % (self.ROWS - 1))
            self.assertEqual(list(map(int, re.findall(rb'"offset":(\d+)', text))), list(range(first, self.ROWS + 1)))

        await asyncio.wait_for(asyncio.gather(*(follow(950 + each) for each in range(self.FOLLOWERS))), TIMEOUT_S)
        self.assertLess(await self.rows_read(), self.FOLLOWERS * (self.ROWS - 1_000) / 2)

    async def test_long_poll_readers_share_reads(self):
        async def poll() -> None:
            text = await (await self.ask("offset=1&wait=5")).read()
            page = json.loads(text.partition(b"\r\n\r\n")[2])
            self.assertEqual([one["offset"] for one in page["entries"]], list(range(1, 1_001)))

        await asyncio.wait_for(asyncio.gather(*(poll() for _ in range(self.FOLLOWERS))), TIMEOUT_S)
        self.assertLess(await self.rows_read(), self.FOLLOWERS * 1_000 / 2)

    async def test_cached_page_has_current_head_and_no_erased_entries(self):
        def look(**query) -> tuple[list[int], str]:
            page = self.api.read("busy", wait=5, **query).json
            return [one["offset"] for one in page["entries"]], page["head"]

        for offset in range(2, 7):
            look(offset=1, limit=6)
            head = self.api.insert("busy", [{}]).json["committedCursor"]
            self.assertEqual(look(offset=1, limit=6)[1], head)
            self.assertEqual(self.api.erase("busy", where={"n": offset - 1}).json["erased"], 1)
            self.assertNotIn(offset, look(offset=1, limit=6)[0])

    async def test_cached_page_spanning_holes_does_not_end_at_stale_head(self):
        self.api.erase("busy", where={"n": list(range(4_000, 5_000))})
        for _ in range(5):
            last = self.api.insert("busy", [{}]).json["offset"]
            self.assertEqual(self.api.read("busy", offset=4_000, wait=5).json["entries"][-1]["offset"], last)
