"""A node is killed, its data root deleted, and an empty one continues from the bucket."""

import itertools
import json
import signal

import streamcast

from replication.nodes import FAST_CHECKPOINTS, FAST_LAKE, JUMP, GroupCase, Load
from support.batch_api_client import in_thread, until
from support.broker import A, StartFailed, row
from support.control_api import control
from support.settings import size
from support.table_fixtures import WIDER

ROUNDS = size("REPLICATION_ROUNDS", short=2, full=12)


class BucketModeTests(GroupCase):
    async def test_acknowledged_rows_survive_kills_under_load(self):
        node, load = await self.started("bucket"), Load()
        for number in range(ROUNDS):
            publishing = await load.start(node)
            await node.wait_for_trim()
            # Every third round keeps the data root.
            node.kill() if number % 3 == 2 else node.lose_machine()
            await publishing
            await node.start()
            ids = node.ids()
            self.assertEqual(ids, {offset: offset for offset in range(1, len(ids) + 1)})
            self.assertLessEqual(load.acknowledged.items(), ids.items())
        peer = await load.connect(node)
        self.assertEqual(load.mark, len(ids))
        peer.send(f"[{load.mark},[{row(load.mark)},{row(load.mark + 1)}]]".encode())
        self.assertEqual(json.loads(await peer.first()), {"ok": [load.mark, load.mark + 1], "dup": 1})
        ids = node.ids()
        self.assertEqual(await node.stop(), 0)
        self.assertEqual(self.table_ids(), ids)

    async def test_the_official_outbox_continues(self):
        node = await self.started("bucket", replication="", lake="")
        store = await streamcast.SqliteStore.open(str(node.home / "outbox.db"))
        async with streamcast.outbox(node.uri("r"), publisher="shop", store=store, backoff=(0.1,), poll_every=0.05) as outbox:
            for number in range(1, 21):
                async with store.transaction() as tx:
                    await outbox.send(json.loads(row(number)), tx=tx)
                if number == 10:
                    await outbox.flush()
                elif number == 12:
                    node.lose_machine()
                    await node.start()
            await outbox.flush()
        await store.close()
        self.assertEqual(node.ids(), {number: number for number in range(1, 21)})

    async def test_streams_keep_their_state_from_the_log_and_from_a_checkpoint(self):
        node = self.node("bucket", replication="", lake="")
        node.head = "[registry]"
        await node.start()
        schema, wider, loaded = node.home / "a.json", node.home / "wider.json", node.home / "rows.ndjson"
        schema.write_text(json.dumps(A))
        wider.write_text(json.dumps(WIDER))
        loaded.write_text("".join(row(number) + "\n" for number in range(1, 4)))
        entries = [json.loads(row(number)) for number in range(1, 4)]

        self.assertEqual(node.call("create", "api", validator="entry.id > 0").status, 201)
        node.call("insert", "api", entries, idempotencyKey="insert")
        node.call("erase", "api", where={"id": 2}, idempotencyKey="erasure")
        node.tool("create", "elsewhere", "--schema", schema, "--published", f"{self.url}-elsewhere")
        node.tool("ingest", "elsewhere", loaded, "--again")
        node.tool("migrate", "elsewhere", "--schema", wider)
        node.tool("ingest", "elsewhere", loaded, "--again")
        control(node.port, "create", "declared", "--schema", schema, "--replay-published")
        node.call("insert", "declared", entries)
        control(node.port, "retire", "declared")
        node.call("create", "gone")
        node.call("insert", "gone", entries)
        node.tool("flush", "gone")
        node.call("call", "DELETE", "/v1/streams/gone")
        declaration = control(node.port, "show", "declared")

        for source in "log", "checkpoint":
            node.lose_machine()
            node.replication, node.lake = FAST_CHECKPOINTS, FAST_LAKE
            await node.start()
            self.assertEqual("loaded the group's checkpoint" in node.output(), source == "checkpoint")
            self.assertEqual(node.ids("api"), {1: 1, 3: 3})
            self.assertTrue(node.call("insert", "api", entries, idempotencyKey="insert").json["duplicate"])
            self.assertTrue(node.call("erase", "api", where={"id": 2}, idempotencyKey="erasure").json["duplicate"])
            self.assertEqual(node.call("insert", "api", [{"id": 0}]).code, (422, "validation_failed"))
            self.assertEqual(node.ids("elsewhere"), dict(enumerate([1, 2, 3, 1, 2, 3], 1)))
            logs = json.loads(node.tool("show", "elsewhere", "--json"))["logs"]
            self.assertEqual([log["table"] for log in logs], [f"{self.url}-elsewhere/elsewhere/elsewhere{v}" for v in ("", "-v2")])
            restored = control(node.port, "show", "declared")
            for member in "stream_id", "revision", "definition":
                self.assertEqual(restored[member], declaration[member])
            self.assertIn(node.call("read", "gone").status, (404, 410))
            await node.wait_for_trim()
        await in_thread(until, lambda: not [key for key in self.keys("tables/gone") if not key.endswith(".ownership")])

    async def test_an_erasure_is_purged_only_with_the_key_of_its_rows(self):
        node = await self.started("bucket", replication="")
        node.call("insert", "r", [json.loads(row(1)), json.loads(row(2))])
        keys = set(self.keys("keys"))
        node.call("erase", "r", where={"id": 1})
        await node.stop()
        node.replication = "checkpoint_every_s = 1\ntrim_delay_s = 5"
        await node.start()
        await in_thread(until, lambda: node.call("get", "/v1/streams/r/erasures").json["erasures"][0]["purgedAt"], 150)
        self.assertTrue(keys)
        self.assertEqual(keys & set(self.keys("keys")), set())

    async def test_a_takeover_can_be_killed_at_every_step(self):
        node, load = await self.started("bucket"), Load()
        await load.connect(node)
        await load.publish()
        await node.wait_for_trim()
        await load.publish()
        node.lose_machine()
        node.replication, node.lake, environment = "", "", node.prefix
        for step in itertools.count(1, size("REPLICATION_STEP_STRIDE", short=3, full=1)):
            node.prefix = [*environment, f"STREAMCAST_STEPS={step}"]
            try:
                await node.start()
                break
            except StartFailed:
                self.assertEqual(node.process.returncode, -signal.SIGKILL, node.output())
            if step % 2:
                node.lose_machine()
        self.assertGreater(step, 3)
        node.kill()
        node.prefix = environment
        await node.start()
        await load.connect(node)
        await load.publish()
        self.assertEqual(node.ids(), {offset: offset for offset in range(1, 16)})
        self.assertEqual(await node.stop(), 0)
        self.assertEqual(self.table_ids(), load.acknowledged)


class AsyncModeTests(GroupCase):
    async def test_a_lost_machine_costs_only_unsent_rows_and_no_offset_is_reused(self):
        node, load = await self.started("async"), Load()
        for number in range(ROUNDS):
            publishing = await load.start(node)
            sent = dict(load.acknowledged)
            await node.wait_for_trim()
            node.lose_machine()
            await publishing
            await node.start()
            ids = node.ids()
            self.assertEqual(list(ids.values()), list(range(1, len(ids) + 1)))
            self.assertLessEqual(sent.items(), ids.items())
            self.assertTrue(all(load.acknowledged.get(offset, id) == id for offset, id in ids.items()))
            await load.connect(node)
            self.assertEqual(load.mark, len(ids), "the mark matches the rows")
            issued = max(load.acknowledged)
            load.acknowledged = ids
            await load.publish(1)
            self.assertGreater(max(load.acknowledged), issued + JUMP // 2)
        ids = node.ids()
        self.assertEqual(await node.stop(), 0)
        self.assertEqual(self.table_ids(), ids)

    async def test_rows_are_sent_without_checkpoints_or_tables(self):
        node, load = await self.started("async", replication="", lake=""), Load()
        await load.connect(node)
        await load.publish()
        position = await node.metric("position")
        # The first record may have been under way. The next one follows a second later, with all queued rows.
        await node.wait_for("position", lambda now: now >= position + 2)
        node.lose_machine()
        await node.start()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_a_crash_or_a_graceful_stop_skips_no_offsets(self):
        proxy = self.proxy()
        node, load = await self.started("async", proxy, replication="", lake=""), Load()
        await load.connect(node)
        proxy.fail("refuse")
        await load.publish()
        node.kill()
        await self.assert_refused(node, self.key_prefix)
        proxy.heal()
        for stop in node.stop, node.stop:
            await node.start()
            await load.connect(node)
            await load.publish()
            self.assertEqual(await stop(), 0)
        node.lose_machine()
        node.mode = "bucket"
        await node.start()
        await load.connect(node)
        await load.publish()
        self.assertEqual(node.ids(), {offset: offset for offset in range(1, 21)})

    async def test_an_overflow_is_repaired_by_a_checkpoint(self):
        proxy = self.proxy()
        node, load = await self.started("async", proxy, replication="max_queue_bytes = 4096", lake=""), Load()
        await load.connect(node)
        proxy.fail("refuse")
        for _ in range(40):
            await load.publish(name="x" * 100)
        await node.wait_for("lag_seconds", lambda lag: lag > 1)
        self.assertLessEqual(await node.metric("queued_bytes"), 4096)
        proxy.heal()
        await node.wait_for("lag_seconds", lambda lag: lag == 0)
        self.assertTrue(self.keys("checkpoints"))
        node.lose_machine()
        await node.start()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_a_data_root_with_unsent_rows_is_kept_after_another_took_over(self):
        old = await self.started("async", replication="", lake="")
        old.kill()
        await self.assert_refused(self.node("bucket"), "replication_mode_changed")
        await (await self.started("async")).stop()
        await self.assert_refused(old, "replication_root_diverged")
