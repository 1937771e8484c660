"""A stream's validator holds for rows from WebSocket publishers."""

import asyncio
import json
from contextlib import suppress

import pytest
import streamcast

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import in_thread
from support.broker import A, Closed, row, rows, stream, wait_for_metric, with_timeout

EVEN = "entry.id % 2 == 0"


class WebSocketValidatorTests(ApiCase):
    streams = (stream("t", A), stream("once", A, exactly_once=True), stream("single", A, group_commit=False))

    def set_validator(self, name: str, source: str | None) -> None:
        self.assertEqual(self.api.call("PATCH", f"/v1/streams/{name}", {"validator": source}).status, 200)

    def ids(self, name: str) -> list[int]:
        return [one["entry"]["id"] for one in self.api.everything(name)]

    async def test_pipelined_frames_are_answered_individually_and_in_order(self):
        for name in ("t", "single"):
            self.set_validator(name, EVEN)
            replies = await self.broker.publish(name, *map(row, range(200)), "[]", rows(200, 2), row(202))
            expected = [{"ok": [number // 2 + 1]} if number % 2 == 0 else "rejected" for number in range(200)]
            self.assertEqual([reply.get("error", reply) for reply in replies], [*expected, "bad_frame", "rejected", {"ok": [101]}])
            self.assertEqual(replies[-2]["detail"], "row 1: the validator returned false")
            self.assertEqual(self.ids(name), [*range(0, 200, 2), 202])

    async def test_official_client_sees_a_rejection_from_the_first_frame_after_a_restart(self):
        self.api.create("any", validator='entry.user != ""')
        self.api.close()
        await self.broker.restart(kill=True)
        async with streamcast.publish(self.broker.uri("any")) as publisher:
            # `assertRaises` would clear the traceback's frames, which ends the client's reader task.
            with pytest.raises(streamcast.Rejected, match="validator"):
                await publisher.send({"user": ""})
            self.assertEqual(await publisher.send({"user": "a"}), 1)

    async def test_rejection_keeps_the_mark_and_duplicates_are_exempt(self):
        peer, _ = await self.broker.attach("once", "?publish&publisher=p")

        async def send(seq: int, *ids: int):
            peer.send(f"[{seq},[{','.join(map(row, ids))}]]".encode())
            reply = json.loads(await peer.first())
            return reply.get("error", reply)

        self.assertEqual(await send(1, 1), {"ok": [1]})
        self.set_validator("once", EVEN)
        self.assertEqual(await send(1, 1), {"ok": [1], "dup": 1})
        self.assertEqual(await send(1, 1, 3), "rejected")
        self.assertEqual(await send(3, 4), "gap")
        self.assertEqual(await send(1, 1, 2), {"ok": [1, 2], "dup": 1})
        self.assertEqual(self.ids("once"), [1, 2])
        peer.close()

    async def test_no_row_commits_under_a_replaced_validator(self):
        """The stream without group commit always has frames waiting in the writer when the validator changes."""

        async def publish(name: str) -> None:
            while not stop:
                replies = await self.broker.publish(name, *map(row, range(60)))
                self.assertLessEqual({reply.get("error") for reply in replies}, {None, "rejected"})
                for number, reply in enumerate(replies):
                    accepted.update({offset: number for offset in reply.get("ok", ())})

        for name in ("t", "single"):
            stop, accepted, spans = False, {}, []
            publishers = [asyncio.create_task(publish(name)) for _ in range(3)]

            async def end() -> int:
                return (await in_thread(self.api.get, f"/v1/streams/{name}")).json["endOffset"]

            for remainder in (None, 0, 1, None, 1, 0):
                await in_thread(self.set_validator, name, None if remainder is None else f"entry.id % 2 == {remainder}")
                first = await end()
                while (last := await end()) < first + 40:
                    self.assertFalse(any(task.done() for task in publishers), publishers)
                spans.append((first, last, remainder))
            stop = True
            await asyncio.gather(*publishers)
            self.assertEqual({one["offset"]: one["entry"]["id"] for one in self.api.everything(name)}, accepted)
            for first, last, remainder in spans:
                if remainder is not None:
                    self.assertEqual({accepted[offset] % 2 for offset in range(first, last)}, {remainder})

    async def test_other_streams_commit_while_a_slow_validator_runs(self):
        self.api.create("slow", validator="entry.l.all(a, entry.l.all(b, a <= b))")
        frame = json.dumps([{"l": [1] * 300}] * 1000)
        slow = asyncio.create_task(self.broker.publish("slow", frame))
        for number in range(20):
            self.assertEqual(await with_timeout(self.broker.publish("t", row(number))), [{"ok": [number + 1]}])
        self.assertFalse(slow.done())
        self.assertEqual((await slow)[0], {"error": "commit_failed", "detail": "validation timed out; send smaller frames"})

    async def test_stop_delivers_frames_that_wait_for_the_validator(self):
        self.api.create("slow", validator="entry.l.all(a, entry.l.all(b, a <= b))")
        subscriber, _ = await self.broker.attach("slow")
        publisher, _ = await self.broker.attach("slow", "?publish")
        for _ in range(6):
            publisher.send(json.dumps({"l": [1] * 150}).encode())
        await wait_for_metric(self.broker, "queued_rows", lambda queued: queued > 0)
        self.api.close()

        async def until_closed(peer) -> list:
            found = []
            with suppress(Closed):
                while True:
                    found += map(json.loads, await peer.take())
            return found

        status, replies, delivered = await asyncio.gather(self.broker.stop(), until_closed(publisher), until_closed(subscriber))
        self.assertEqual((status, replies[0]), (0, {"ok": [1]}))
        self.assertEqual([{"ok": [offset]} for offset, _, _ in delivered], replies)

    async def test_validator_holds_after_an_online_migration(self):
        self.api.create("m", schema=A, validator=EVEN)
        path = self.broker.home / "wider.json"
        path.write_text(json.dumps(A | {"properties": A["properties"] | {"more": {"type": ["string", "null"]}}}))
        self.broker.tool("migrate", "m", "--schema", str(path))
        replies = await self.broker.publish("m", row(1), row(2))
        self.assertEqual([reply.get("error", reply) for reply in replies], ["rejected", {"ok": [1]}])
