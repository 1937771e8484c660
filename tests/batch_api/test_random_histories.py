"""Randomized model test of cursors and erasures, and tests of idempotent retries and erasures across SIGKILL."""

import asyncio
import json
import random
import re
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import Api, until
from support.broker import TIMEOUT_S, A, Peer, stream


class CursorAndErasureHistoryTests(ApiCase):
    streams = (stream("t", A),)

    async def test_cursors_match_model_under_random_operations(self):
        """After any sequence of inserts, publishes, erasures and restarts, every cursor reads the rows that the model predicts."""
        seed = random.randrange(1 << 30)
        rng = random.Random(seed)
        api, next_id = self.api, 0
        log: list[dict] = []  # live rows: offset, id, entry id
        cursors: list[tuple[str, int]] = []  # every cursor returned so far, with the next offset
        batches: list[str] = []
        last = 0  # the highest offset that a row ever had
        for step in range(160):
            with self.subTest(seed=seed, step=step):
                roll = rng.random()
                if roll < 0.45:
                    count = rng.choice([1, 1, 2, 5, 60])
                    answer = api.insert("t", [{"id": next_id + i, "price": 1} for i in range(count)]).json
                    batches.append(answer["batchId"])
                    self.assertEqual(answer["entries"][0]["offset"], answer["offset"])
                    cursors.append((answer["startCursor"], answer["offset"]))
                    for i, one in enumerate(answer["entries"]):
                        log.append({"offset": one["offset"], "id": next_id + i, "entry": one["id"]})
                        cursors.append((one["cursor"], one["offset"] + 1))
                    self.assertEqual(answer["committedCursor"], answer["entries"][-1]["cursor"])
                    next_id += count
                elif roll < 0.65:
                    count = rng.choice([1, 3])
                    frame = json.dumps([{"id": next_id + i, "price": 1} for i in range(count)])
                    (reply,) = await self.broker.publish("t", frame)
                    log += [{"offset": offset, "id": next_id + i} for i, offset in enumerate(reply["ok"])]
                    next_id += count
                elif roll < 0.85 and log:
                    if rng.random() < 0.5:
                        victims = [one for one in rng.sample(log, min(len(log), rng.choice([1, 2, 40]))) if "entry" in one]
                        if not victims:
                            continue
                        answer = api.erase("t", entryIds=[one["entry"] for one in victims]).json
                    else:
                        victims = [rng.choice(log)]
                        answer = api.erase("t", where={"id": victims[0]["id"]}).json
                    self.assertEqual(answer["erased"], len(victims))
                    batches.append(answer["batchId"])
                    gone = {one["offset"] for one in victims}
                    log = [one for one in log if one["offset"] not in gone]
                elif roll < 0.9:
                    await self.broker.restart(kill=rng.random() < 0.5)
                    api.close()
                head = api.get("/v1/streams/t").json
                self.assertEqual(head["entryCount"], len(log))
                if head["cursor"]:
                    last = max([last] + [one["offset"] for one in log])
                    cursors.append((head["cursor"], last + 1))
                probe = rng.choice(cursors) if cursors else (None, 0)
                found = api.everything("t", after=probe[0], limit=rng.choice([17, 1000]))
                self.assertEqual([(one["offset"], one["entry"]["id"]) for one in found],
                                 [(one["offset"], one["id"]) for one in log if one["offset"] >= probe[1]])
                by_offset = {one["offset"]: one for one in log}
                for one in rng.sample(found, min(len(found), 20)):
                    cursors.append((one["cursor"], one["offset"] + 1))
                    known = by_offset[one["offset"]]
                    self.assertEqual(known.setdefault("entry", one["id"]), one["id"])
        self.assertEqual(batches, sorted(set(batches)), "batch ids are not strictly increasing")
        answer = api.insert("t", [{"id": next_id, "price": 1}]).json
        log.append({"offset": answer["offset"], "id": next_id})
        self.assertEqual([(offset, row["id"]) for offset, _, row in await self.broker.log_of("t")],
                         [(one["offset"], one["id"]) for one in log])

    async def test_purged_rows_are_removed_from_disk(self):
        api = self.api
        answer = api.insert("t", [{"id": i, "price": i, "name": f"secret-{i}"} for i in range(2000)]).json
        ids = [one["id"] for one in answer["entries"]]
        live, _ = await self.broker.attach("t")
        body = {"entryIds": ids[500:1500:3] + ids[:2] + ids[-1:], "idempotencyKey": "e"}
        gone = {*range(500, 1500, 3), 0, 1, 1999}
        marker = api.erase("t", **body)
        self.assertEqual((marker.status, marker.json["erased"], marker.json["duplicate"]), (200, len(gone), False), marker.body)
        want = [i for i in range(2000) if i not in gone]
        self.assertEqual([one["entry"]["id"] for one in api.everything("t")], want)
        self.assertEqual(api.erase("t", entryIds=ids[:2]).json["erased"], 0)
        self.assertEqual(api.call("POST", "/v1/streams/t/erasures", body | {"entryIds": ids[:1]}).code, (409, "idempotency_key_reused"))
        until(lambda: api.erase("t", **body).json["purgedAt"])
        # Check while the broker runs, so that the WAL is included; shutdown would remove it.
        on_disk = b"".join(path.read_bytes() for path in self.broker.root.glob("*.db*"))
        self.assertEqual(gone & {int(i) for i in re.findall(rb'"secret-(\d+)(?=")', on_disk)}, set())
        self.assertTrue(b'"secret-2"' in on_disk, "precondition failed: the text is not in the stored files")
        again = api.erase("t", **body).json
        self.assertEqual((again["duplicate"], again["batchId"], again["cursor"]),
                         (True, marker.json["batchId"], marker.json["cursor"]))
        listed = api.get("/v1/streams/t/erasures").json["erasures"]
        self.assertEqual([one["erased"] for one in listed], [0, len(gone)])
        # A subscriber that resumes at an erased offset continues with the next live row.
        peer, greeting = await self.broker.attach("t", "?offset=2")
        self.assertEqual(json.loads((await peer.take())[0])[2]["id"], 2)
        peer.close()
        # Live subscribers get the next row, and its offset is not a reused one.
        answer = api.insert("t", [{"id": 5000, "price": 1}]).json
        offset, _, row = json.loads((await live.take())[0])
        self.assertEqual((offset, row["id"]), (answer["offset"], 5000))
        self.assertEqual([row["id"] for _, _, row in await self.broker.log_of("t")], want + [5000])
        self.assertGreater(offset, 2001)
        await self.broker.restart(kill=True)
        api.close()
        self.assertEqual([one["entry"]["id"] for one in api.everything("t")], want + [5000])
        await self.broker.stop()
        journal = sqlite3.connect(self.broker.root / "journal.db")
        bodies = "".join(body for (body,) in journal.execute("SELECT body FROM batches_1"))
        journal.close()
        raw = (self.broker.root / "journal.db").read_bytes()
        for i in (0, 1, 500, 503, 1499, 1999):
            self.assertNotIn(f'"secret-{i}"', bodies)
            self.assertNotIn(f'"secret-{i}"'.encode(), raw)
        self.assertIn('"secret-2"', bodies)
        await self.broker.start()

    async def test_lagging_subscriber_does_not_receive_erased_rows(self):
        self.api.create("large")
        peer = await Peer.open(self.broker.port, "/large", receive_buffer=65_536)
        await peer.first()
        peer.transport.pause_reading()
        created = [self.api.insert("large", [{"text": "x" * 30_000}] * 50).json["entries"] for _ in range(12)]
        erased = [entry for batch in created[-2:] for entry in batch[::2]]
        self.assertEqual(self.api.erase("large", entryIds=[entry["id"] for entry in erased]).json["erased"], 50)
        self.assertEqual(self.api.insert("large", [{"text": "last"}]).status, 200)
        peer.transport.resume_reading()
        offsets = []
        while not offsets or offsets[-1] < 602:
            offsets += [json.loads(frame)[0] for frame in await asyncio.wait_for(peer.take(), TIMEOUT_S)]
        gone = {entry["offset"] for entry in erased}
        self.assertEqual(offsets, [offset for offset in range(1, 601) if offset not in gone] + [602])
        peer.abort()

    def threads(self, *works) -> list[asyncio.Future]:
        """Runs each callable in its own thread and returns awaitable futures."""
        pool = self.enterContext(ThreadPoolExecutor(len(works)))
        return [asyncio.wrap_future(pool.submit(work)) for work in works]

    async def test_replay_progresses_during_continuous_erasures(self):
        rows = [{"id": number, "price": 1, "name": "x" * 20} for number in range(500)]
        ids = [entry["id"] for _ in range(8) for entry in self.api.insert("t", rows).json["entries"]]
        over = threading.Event()

        def erase():
            api = Api(self.broker.port)
            while ids and not over.is_set():
                self.assertEqual(api.erase("t", entryIds=[ids.pop()]).status, 200)

        (erasing,) = self.threads(erase)
        self.addCleanup(over.set)
        for _ in range(5):
            peer = await Peer.open(self.broker.port, "/t?offset=1")
            await peer.first()
            first = await asyncio.wait_for(peer.take(), TIMEOUT_S)
            self.assertEqual(json.loads(first[0])[0], 1)
            peer.abort()
        self.assertTrue(ids, "no rows are left to erase")
        over.set()
        await erasing

    async def test_concurrent_retries_commit_once(self):
        body = {"entries": [{"id": 1, "price": 1}], "idempotencyKey": "same"}
        answers = []

        def ask():
            api = Api(self.broker.port)
            for _ in range(5):
                answers.append(api.call("POST", "/v1/streams/t/entries", body).json)

        await asyncio.gather(*self.threads(*[ask] * 16))
        self.assertEqual(sum(not one["duplicate"] for one in answers), 1)
        self.assertEqual({json.dumps(one | {"duplicate": None}) for one in answers}.__len__(), 1)
        self.assertEqual(len(self.api.everything("t")), 1)

    async def test_retries_across_kills_commit_each_batch_once(self):
        results, lock, over = {}, threading.Lock(), threading.Event()

        def producer(number: int):
            api, done = Api(self.broker.port, timeout=15), 0
            while not over.is_set():
                key = f"{number}-{done}"
                body = {"entries": [{"id": done, "price": number}, {"id": done, "price": number}], "idempotencyKey": key}
                try:
                    answer = api.call("POST", "/v1/streams/t/entries", json.dumps(body))
                except Exception:
                    time.sleep(0.01)
                    continue
                if answer.status == 200:
                    with lock:
                        results[key] = answer.json
                    done += 1
                elif answer.status not in (429, 503):
                    raise AssertionError(answer.body)

        threads = self.threads(*(partial(producer, number) for number in range(6)))
        self.addCleanup(over.set)
        kills, started_at = 0, time.monotonic()
        # On a slow machine, keep running until enough batches are acknowledged.
        while (elapsed := time.monotonic() - started_at) < 11 or (len(results) <= 50 and elapsed < 3 * TIMEOUT_S):
            await asyncio.sleep(random.uniform(0.2, 0.6) * max(1, elapsed / 11))
            await self.broker.restart(kill=True)
            kills += 1
        await asyncio.sleep(1)
        over.set()
        await asyncio.gather(*threads)
        found = {}
        for one in self.api.everything("t", limit=10000):
            found.setdefault((int(one["entry"]["price"]), one["entry"]["id"]), []).append(one["offset"])
        for key, answer in results.items():
            number, index = map(int, key.split("-"))
            self.assertEqual(found[number, index], [answer["offset"], answer["offset"] + 1], key)
        # Each producer's last batch may have been committed, once, without a response.
        self.assertLessEqual(len(found) - len(results), len(threads))
        self.assertTrue(all(len(offsets) == 2 for offsets in found.values()))
        print(f"({kills} kills, {len(results)} batches)", end=" ")
        self.assertGreater(len(results), 50)
