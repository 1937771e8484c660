"""The ownership record: fencing of a replaced broker, released streams, restores from copies, and copied data roots."""

import json
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import websockets

from support import s3
from support.batch_api_client import Api
from support.disks import copy_root
from support.lake_broker import LakeBroker, offsets_of, received, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import CommandCase, call, command, publish_and_back_up, restore_backup, wait_until_fenced

GAP = 2**40


def insert(broker: LakeBroker, count: int = 1) -> list[int]:
    """Inserts rows into `t` over HTTP and returns their offsets."""
    with closing(Api(broker.port)) as api:
        answer = api.call("POST", "/v1/streams/t/entries", {"entries": [{"id": 7, "note": "n7"}] * count}, {})
        assert answer.status < 300, answer.json
        return list(range(answer.json["offset"], answer.json["offset"] + count))


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class ExternalRecordMixin:
    """Tests for a record in a directory or a bucket. Subclasses provide `published`, `served()`, `record()` and `offsets()`."""

    def successor(self) -> LakeBroker:
        broker = self.served()
        self.addCleanup(broker.__exit__, None)
        return broker

    async def test_replaced_broker_refuses_publishers_and_keeps_serving_subscribers(self):
        with self.served('[[stream]]\nname = "other"\ndurable = true') as former:
            await former.publish(0, 3)
            await former.wait_for_end_offset("published", 4)
            self.assertEqual(former.readiness(), (200, {"status": "ready"}))
            successor, restore = self.successor(), ("restore", "t", "--published", self.published)
            async with websockets.connect(f"ws://127.0.0.1:{former.port}/t?publish=1") as attached:
                await attached.recv()
                self.assert_refused(successor, *restore, reason="[stream_not_released]")
                self.assertEqual(self.record()["epoch"], 1)
                self.assert_succeeds(successor, *restore, "--take-over", "--yes")
                wait_until_fenced(former)
                await attached.send('{"id": 3}')
                self.assertNotIn("ok", json.loads(await attached.recv()))
            with self.assertRaises(websockets.ConnectionClosed):
                await former.publish(3, 1)
            self.assertEqual(call(former, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 503)
            self.assertEqual(former.readiness(), (200, {"status": "degraded", "fenced_streams": 1}))
            self.assertEqual(await former.replay(), [(1, 0), (2, 1), (3, 2)])
            former.publish_to("other", 1)
            former.stop()
            successor.start()
            self.assertEqual(insert(successor), [4 + GAP])

    async def test_graceful_stop_releases_the_stream_and_a_restart_claims_it_again(self):
        with self.served() as former:
            await former.publish(0, 3)
            former.stop()
            self.assertLessEqual({"epoch": 1, "issued_through": 3, "state": "released"}.items(), self.record().items())
            former.start()
            self.assertEqual((self.record()["state"], insert(former)), ("active", [4]))
            former.stop()
            successor = self.successor()
            self.assert_succeeds(successor, "restore", "t", "--published", self.published)
            successor.start()
            self.assertEqual((self.record()["epoch"], insert(successor)), (2, [5]))
            async with successor.subscriber("?offset=5") as (peer, _):
                self.assertEqual(await received(peer, 1), [(5, 7)])
            former.start()
            self.assertEqual(former.readiness(), (503, {"status": "fenced", "fenced_streams": 1}))
            wait_until_fenced(former)

    async def test_stream_with_unpublished_rows_is_not_released(self):
        with self.served(lake="maintain = false") as former:
            await former.publish(0, 3)
            former.stop()
            restore = "restore", "t", "--published", self.published
            self.assert_refused(self.successor(), *restore, reason="[stream_not_released]")
            self.assert_succeeds(former, "flush", "t")
            self.assertIn("next offset 4\n", command(self.successor(), *restore).stdout)

    async def test_copy_of_a_released_root_continues_and_fences_the_original(self):
        with self.served() as original:
            await publish_and_back_up(original)
            copy = self.successor()
            (original.home / "backup").rename(copy.root)
            self.assert_refused(copy, "serve", reason="[data_root_moved]")
            with original.unreachable():
                copy.start()
            self.assertGreater(insert(copy), [4 + GAP])
            original.start()
            wait_until_fenced(original)

    async def test_copy_of_a_crashed_root_skips_the_offsets_that_the_original_may_have_assigned(self):
        with self.served(lake="flush_every_s = 3600") as broker:
            await broker.publish(0, 3)
            broker.kill()
            copy_root(broker.root, broker.home / "backup")
            broker.start()
            self.assertEqual(insert(broker), [4])
            broker.kill()
            shutil.rmtree(broker.root)
            # At another path, the copy cannot know that the original has stopped.
            copy = self.successor()
            (broker.home / "backup").rename(copy.root)
            self.assert_refused(copy, "serve", reason="[stream_not_released]")
            self.assert_succeeds(copy, "accept-loss", "--yes")
            copy.start()
            [offset] = insert(copy)
            self.assertGreater(offset, 4 + GAP)
            copy.stop()
            self.assertEqual(self.offsets(), [1, 2, 3, offset])


class DirectoryRecordTests(ExternalRecordMixin, CommandCase):
    def setUp(self):
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.published = f"file://{self.tables}"

    def served(self, more: str = "", **options) -> LakeBroker:
        return LakeBroker(stream=f'published = "{self.published}"\n{more}', **options)

    def record(self) -> dict:
        return json.loads((self.tables / "t/.ownership").read_text())

    def offsets(self) -> list[int]:
        return offsets_of(self.tables / "t/t")

    async def test_tables_from_a_file_backup_reissue_no_offset(self):
        """The backup includes the released record. It is restored with its data root, or alone for `restore`."""
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            backups = {path: copy_root(path, broker.home / name) for path, name in ((broker.root, "saved"), (self.tables, "tables"))}
            broker.start()
            offsets = insert(broker)
            for with_root in True, True, False, False:
                broker.stop()
                for path, backup in backups.items():
                    shutil.rmtree(path)
                    if with_root or path == self.tables:
                        shutil.copytree(backup, path)
                if not with_root:
                    self.assert_succeeds(broker, "restore", "t", "--published", self.published)
                broker.start()
                offsets += insert(broker)
            self.assertEqual((offsets[0], len(set(offsets))), (4, 5), offsets)

    async def test_restore_from_a_backup_or_from_copied_tables_leaves_the_tables_alone(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            shutil.copytree(self.tables, broker.home / "tables")
            before = contents(self.tables)
            for source in "backup", "tables":
                restore = "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.home / source}"
                self.assert_refused(broker, *restore, root=broker.home / "drill", reason="[restore_table_elsewhere]")
            self.assertEqual(contents(self.tables), before)

    async def test_stream_of_a_release_without_records_is_upgraded_in_place(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            broker.kill()
            (self.tables / "t/.ownership").unlink()
            for path in *broker.root.rglob("*.metadata.json"), *self.tables.rglob("*.metadata.json"):
                document = json.loads(path.read_text())
                if document.pop("owner", None):
                    document |= {"data_root": str(broker.root), "has_directory": True}
                document.get("properties", {}).pop("streamcast.owner", None)
                path.write_text(json.dumps(document))
            broker.start()
            self.assertEqual((self.record()["state"], insert(broker)), ("active", [4]))
            broker.stop()
            self.assertIn("next offset 5\n", command(self.successor(), "restore", "t", "--published", self.published).stdout)
            broker.start()
            wait_until_fenced(broker)


class BucketRecordTests(SharedBucketMixin, ExternalRecordMixin, CommandCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.published = f"s3://tables/{self.bucket_prefix}"
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))

    def served(self, more: str = "", **options) -> LakeBroker:
        return LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.published}"\n{more}', env=s3_env(), **options)

    def record(self) -> dict:
        return json.load(self.store.client().get_object(Bucket="tables", Key=f"{self.bucket_prefix}/t/.ownership")["Body"])

    def offsets(self) -> list[int]:
        return offsets_of(f"{self.published}/t/t", self.store.pyiceberg())

    async def test_crashed_broker_captures_without_its_bucket_and_without_a_gap(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.kill()
            self.proxy.fail("deny")
            broker.start()
            self.assertEqual(insert(broker), [4])
            self.proxy.heal()
            until(lambda: self.offsets() == [1, 2, 3, 4], "the rows were not published")

    async def test_released_stream_captures_without_its_bucket_and_is_claimed_later(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.proxy.fail("deny")
            broker.start()
            captured = insert(broker)
            self.proxy.heal()
            until(lambda: self.offsets() == [1, 2, 3, *captured], "the rows were not published")
            self.assertEqual(self.record()["state"], "active")

    async def test_broker_restored_elsewhere_during_its_outage_shares_no_offset_and_is_fenced(self):
        with self.served() as former:
            await former.publish(0, 3)
            former.stop()
            successor = self.successor()
            self.assert_succeeds(successor, "restore", "t", "--published", self.published)
            successor.start()
            self.assertEqual(insert(successor), [4])
            successor.stop()
            self.proxy.fail("deny")
            former.start()
            self.assertGreater(insert(former)[0], GAP)
            self.proxy.heal()
            wait_until_fenced(former)
            # It remembers that when the bucket is unreachable again.
            former.kill()
            self.proxy.fail("deny")
            former.start()
            wait_until_fenced(former)
            self.assertEqual(self.offsets(), [1, 2, 3, 4])

    async def test_copy_is_refused_while_its_bucket_is_unreachable(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            restore_backup(broker)
            self.proxy.fail("deny")
            self.assertRaisesRegex(AssertionError, "access denied", broker.start)
            self.proxy.heal()
            broker.start()
            self.assertGreater(insert(broker), [4 + GAP])


class TablesInDataRootTests(CommandCase):
    async def test_backup_that_is_put_back_twice_reissues_no_offset(self):
        with LakeBroker() as broker:
            await publish_and_back_up(broker)
            assigned = [1, 2, 3]
            for is_put_back in False, True, True:
                if is_put_back:
                    shutil.rmtree(broker.root)
                    shutil.copytree(broker.home / "backup", broker.root)
                broker.start()
                assigned += insert(broker, 5)
                broker.stop()
            self.assertEqual(assigned, sorted(set(assigned)))
            self.assertEqual(broker.published(), [1, 2, 3, *assigned[-5:]])
            broker.start()
            self.assertEqual(insert(broker), [assigned[-1] + 1], "only the first start of a copy skips offsets")

    async def test_restore_from_a_copy_leaves_the_original_alone(self):
        with LakeBroker() as broker:
            await publish_and_back_up(broker)
            before = contents(broker.root)
            restore = "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.home}/backup"
            self.assert_refused(broker, *restore, root=broker.home / "drill", reason="[restore_table_elsewhere]")
            self.assertEqual(contents(broker.root), before)

    async def test_restore_needs_take_over_only_after_a_crash(self):
        for is_graceful in True, False:
            with self.subTest(is_graceful=is_graceful), LakeBroker() as broker:
                await broker.publish(0, 3)
                await broker.wait_for_end_offset("published", 4)
                broker.stop() if is_graceful else broker.kill()
                restore, new = ("restore", "t", "--published", f"file://{broker.root}"), broker.home / "new"
                if not is_graceful:
                    self.assert_refused(broker, *restore, root=new, reason="[stream_not_released]")
                    restore += ("--take-over", "--yes")
                self.assertIn(f"next offset {4 + GAP * (not is_graceful)}\n", command(broker, *restore, root=new).stdout)
                broker.start()
                wait_until_fenced(broker)

    async def test_restart_writes_no_file_of_the_stream(self):
        with LakeBroker("flush_every_s = 3600") as broker:
            await broker.publish(0, 3)
            broker.stop()
            broker.start()
            broker.stop()
            before = contents(broker.root / "t")
            broker.start()
            broker.stop()
            self.assertEqual(contents(broker.root / "t"), before)
