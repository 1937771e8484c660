"""Cursors stay valid while rows are sealed, published and evicted from the journal, and across a migration."""

import json
import random

from batch_api.batch_api_case import ApiCase
from support.broker import A, stream

WIDER = A | {"properties": A["properties"] | {"more": {"type": ["string", "null"]}}}


def some(rng: random.Random, cursors, count: int) -> list[str]:
    """Returns a random sample of at most `count` cursors."""
    return rng.sample(sorted(cursors), min(len(cursors), count))


class CursorStabilityTests(ApiCase):
    streams = (stream("t", A, replay_published=True),)

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.log: list[tuple[int, int]] = []  # offset and id of each live row
        self.entries: dict[int, str] = {}  # entry ids by offset
        self.cursors: dict[str, int] = {}  # every cursor returned so far, with the next offset
        self.ids = 0

    def insert(self, count: int) -> None:
        answer = self.api.insert("t", [{"id": self.ids + i, "price": 1} for i in range(count)]).json
        self.cursors[answer["startCursor"]] = answer["offset"]
        for i, one in enumerate(answer["entries"]):
            self.log.append((one["offset"], self.ids + i))
            self.entries[one["offset"]] = one["id"]
            self.cursors[one["cursor"]] = one["offset"] + 1
        self.ids += count

    def erase(self, victims: list[tuple[int, int]]) -> None:
        answer = self.api.erase("t", entryIds=[self.entries[offset] for offset, _ in victims])
        self.assertEqual((answer.status, answer.json["erased"]), (200, len(victims)), answer.body)
        self.log = [one for one in self.log if one not in victims]

    def check_cursor(self, cursor: str) -> None:
        """Asserts that `cursor` reads all later rows with unchanged ids and cursors."""
        boundary = self.cursors[cursor]
        found = self.api.everything("t", after=cursor, limit=random.choice([7, 1000]))
        self.assertEqual([(one["offset"], one["entry"]["id"]) for one in found], [one for one in self.log if one[0] >= boundary])
        for one in found:
            self.assertEqual(one["id"], self.entries[one["offset"]])
            self.assertEqual(self.cursors[one["cursor"]], one["offset"] + 1)

    async def test_cursors_survive_flush_eviction_kill_and_migration(self):
        seed = random.randrange(1 << 30)
        rng = random.Random(seed)
        for step in range(16):
            with self.subTest(seed=seed, step=step):
                for _ in range(rng.randrange(1, 4)):
                    self.insert(rng.choice([1, 2, 40]))
                if rng.random() < 0.6:
                    self.erase(rng.sample(self.log, min(len(self.log), rng.choice([1, 3, 20]))))
                move = rng.choice(["flush", "evict", "kill", "nothing"])
                if move == "kill":
                    self.api.close()
                    await self.broker.restart(kill=True)
                elif move != "nothing":
                    await self.offline("flush", "t", *(["--evict"] if move == "evict" else []))
                for cursor in some(rng, self.cursors, 8):
                    self.check_cursor(cursor)
        before = dict(self.cursors)
        await self.migrate()
        self.insert(5)
        for cursor in [*some(rng, before, 12), *(set(self.cursors) - set(before))]:
            self.check_cursor(cursor)
        self.insert(3)
        self.erase(self.log[-2:-1])
        for cursor in some(rng, self.cursors, 12):
            self.check_cursor(cursor)

    async def migrate(self) -> None:
        wider = self.broker.home / "wider.json"
        wider.write_text(json.dumps(WIDER))
        self.broker.config["streams"] = [stream("t", WIDER, replay_published=True)]
        await self.offline("migrate", "t", "--schema", str(wider))
