"""The checks that prevent data loss and the return of erased rows also hold when the files they read are corrupt."""

import asyncio
import json
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from restore.test_metadata_replica import BucketPrefixMixin, document
from support import malformed_files as crafted
from support import s3
from support.batch_api_client import Api
from support.disks import locked, unmounted
from support.lake_broker import EAGER, LakeBroker, offsets_of, until
from support.lake_case import s3_env, s3_head
from support.lake_commands import STALE_ROOT_ERROR, CommandCase, call, command, delete, publish_and_back_up, restore_backup, undeclare, wait_until_fenced

pytestmark = pytest.mark.extended

HINT = "t.metadata/version-hint.text"


async def deletable(broker: LakeBroker) -> None:
    """Restarts the broker with the stream published but removed from the configuration, so that it can be deleted."""
    await broker.publish(0, 3)
    broker.stop()
    undeclare(broker)
    broker.start()


def request_deletion(broker: LakeBroker) -> int:
    return call(broker, "DELETE", "/v1/streams/t", None)


def newest_version(table: Path) -> Path:
    return max(table.glob("metadata/*.metadata.json"))


def remove_stream_metadata(broker: LakeBroker) -> None:
    """Removes the stream metadata under its lock; otherwise a running broker could rewrite t.metadata.json."""
    versions = broker.root / "t/t.metadata"
    with locked(versions):
        (broker.root / "t/t.metadata.json").unlink()
        versions.rename(broker.home / "lost")


class TwoBrokerCase(CommandCase):
    def other(self, template: LakeBroker) -> LakeBroker:
        """Returns a broker, not yet started, with the same configuration and its own data root."""
        other = LakeBroker()
        self.addCleanup(other.__exit__, None)
        other.env = template.env
        other.config.write_text(template.config.read_text().replace(f':{template.port}"', f':{other.port}"', 1))
        return other


class LocalTableSafeguardTests(TwoBrokerCase):
    async def taken_over(self) -> LakeBroker:
        """Returns a running broker whose local table was restored and extended by another data root."""
        former = self.enterContext(LakeBroker())
        await former.publish(0, 3)
        former.stop()
        undeclare(former)
        new_owner = self.new_owner = self.other(former)
        self.assert_succeeds(new_owner, "restore", "t", "--published", f"file://{former.root}")
        new_owner.start()
        await new_owner.publish(3, 2)
        new_owner.stop()
        former.start()
        return former

    async def test_delete_refuses_corrupt_table_owned_by_another_data_root(self):
        corruptions = {
            "nothing": lambda table: None,
            "hint": lambda table: (table / "metadata/version-hint.text").write_text(""),
            "version": lambda table: newest_version(table).write_text(""),
            "format": lambda table: (last := newest_version(table)).write_text(json.dumps(json.loads(last.read_text()) | {"format-version": 4})),
        }
        for name, corrupt in corruptions.items():
            with self.subTest(name):
                former = await self.taken_over()
                corrupt(former.table())
                self.assertEqual(request_deletion(former), 409)

    async def test_delete_refuses_foreign_table_when_stream_metadata_is_unreadable(self):
        corruptions = {
            "lost": remove_stream_metadata,
            "damaged": lambda broker: [(broker.root / "t" / name).write_text("") for name in (HINT, "t.metadata.json")],
            "later": lambda broker: max(broker.root.glob("t/t.metadata/*.metadata.json")).write_text('{"streamcast_metadata": 4}'),
        }
        for name, corrupt in corruptions.items():
            with self.subTest(name):
                former = await self.taken_over()
                corrupt(former)
                self.assertEqual(request_deletion(former), 503)

    async def test_delete_removes_own_corrupt_table(self):
        with LakeBroker() as broker:
            await deletable(broker)
            newest_version(broker.table()).write_text("")
            delete(broker, "t")

    async def test_stream_with_lost_directory_is_deletable_as_error_advises(self):
        with LakeBroker() as broker:
            await deletable(broker)
            (broker.root / "t").rename(broker.home / "lost")
            with closing(Api(broker.port)) as api:
                self.assertIn(f"stream metadata in {broker.root / 't'} is missing", api.call("DELETE", "/v1/streams/t", None, {}).json["error"]["message"])
            broker.kill()
            (broker.root / "t").mkdir(exist_ok=True)
            (broker.root / "t/any").touch()
            broker.start()
            delete(broker, "t")

    async def test_nothing_is_written_to_unmounted_stream_directory(self):
        tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for published in "", f'published = "file://{tables}"':
            with self.subTest(published), LakeBroker(f"{EAGER}, snapshot_retention_s = 1", stream=published) as broker:
                await broker.publish(0, 3)
                await broker.wait_for_end_offset("published", 4)
                mount, table = broker.root / "t", tables / "t/t" if published else broker.table()
                with unmounted(broker, mount, mount / "t.metadata", table / "metadata"):
                    # Snapshot expiry and metadata replication both run every second.
                    await asyncio.sleep(2.5)

    async def test_corrupt_version_hint_is_repairable_as_error_advises(self):
        with LakeBroker() as broker:
            await broker.publish(0, 3)
            broker.stop()
            hint = broker.table() / "metadata/version-hint.text"
            for text in "", hint.read_text()[:20], "00000-expired":
                hint.write_text(text)
                refused = command(broker, "retire", "t", "--yes")
                self.assertRegex(refused.stderr, r"(?s)version-hint.text: .*\[version_hint_corrupt\].*Delete the file")
            hint.unlink()
            self.assert_succeeds(broker, "retire", "t", "--yes")
            self.assertEqual(broker.published(), [1, 2, 3])


class ExternalTableSafeguardMixin:
    """Subclasses provide `served()`, a broker publishing to `self.published`, and `put()`, which writes a metadata replica file."""

    async def test_former_owner_keeps_table_of_recreated_stream_despite_corrupt_metadata_copy(self):
        for is_corrupt in False, True:
            with self.subTest(is_damaged=is_corrupt), self.served() as former:
                await former.publish(0, 3)
                former.stop()
                new_owner, successor = self.other(former), self.other(former)
                undeclare(former)
                undeclare(new_owner)
                former.start()
                with former.unreachable(former.root / "t/t.metadata", *self.lockable_tables()):
                    self.assert_succeeds(new_owner, "restore", "t", "--take-over", "--yes", "--published", self.published)
                    new_owner.start()
                    delete(new_owner, "t")
                    new_owner.stop()
                    successor.start()
                    await successor.publish(100, 2)
                    successor.stop()
                    if is_corrupt:
                        self.corrupt_copy(former)
                    before = self.files()
                delete(former, "t")
                self.assertEqual(self.files(), before)

    async def record_erasure_in_replica(self, broker: LakeBroker, hint: bool) -> None:
        """Records an erasure only in the metadata replica. If `hint` is false, also empties the replica's version hint."""
        await publish_and_back_up(broker)
        holes = {"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[2, 3, 4], [4, 5, 4]], "erasures": [[4, 1, 1]]}
        self.put("t.metadata/holes.json", json.dumps(holes))
        if not hint:
            self.put(HINT, "")

    async def test_backup_lacking_erasure_is_refused_despite_corrupt_hint(self):
        for hint in True, False:
            with self.subTest(hint=hint), self.served() as broker:
                await self.record_erasure_in_replica(broker, hint)
                restore_backup(broker)
                with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                    broker.start()

    async def test_restore_keeps_erasure_of_the_metadata_copy(self):
        with self.served() as broker:
            await self.record_erasure_in_replica(broker, True)
            shutil.rmtree(broker.root)
            self.assert_succeeds(broker, "restore", "t", "--take-over", "--yes", "--published", self.published)
            broker.start()
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.get("/v1/streams/t").json["entryCount"], 2)

    async def test_backup_does_not_reinstate_retention_despite_corrupt_hint(self):
        with self.served() as broker:
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            await publish_and_back_up(broker)
            self.assert_succeeds(broker, "retain", "t", "--max-age", "none")
            self.put(HINT, "")
            restore_backup(broker)
            broker.start()
            self.assertNotIn("retention", document(broker))


class DiskSafeguardTests(ExternalTableSafeguardMixin, TwoBrokerCase):
    def served(self) -> LakeBroker:
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.published = f"file://{self.tables}"
        return LakeBroker(stream=f'published = "{self.published}"')

    def put(self, name: str, text: str) -> None:
        (copy,) = self.tables.glob("t/.documents-*")
        (copy / name).write_text(text)

    def corrupt_copy(self, former: LakeBroker) -> None:
        self.put(HINT, "")

    def lockable_tables(self) -> list[Path]:
        return [self.tables / "t/t/metadata"]

    def files(self) -> list[Path]:
        return sorted(self.tables.glob("t/t/**/*"))

    async def test_delete_with_lost_metadata_does_not_succeed_while_table_exists(self):
        with self.served() as broker:
            await deletable(broker)
            remove_stream_metadata(broker)
            self.assertEqual(request_deletion(broker), 503)
            broker.kill()
            (broker.root / "t/any").touch()
            moved = (self.tables / "t").rename(self.tables / "away")
            self.assert_refused(broker, "retain", "t", "--max-age", "none", reason="[table_directory_missing]")
            moved.rename(self.tables / "t")
            broker.start()
            delete(broker, "t")
            self.assertEqual(self.files(), [])

    async def test_restore_ignores_corrupt_holes_replica_only_with_table_only(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            self.put("t.metadata/holes.json", "")
            shutil.rmtree(broker.root)
            args = "restore", "t", "--published", self.published
            self.assertRegex(command(broker, *args).stderr, "error: .*holes.json")
            self.assert_succeeds(broker, *args, "--table-only")

    async def test_restore_refuses_truncated_or_malformed_manifests(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            shutil.rmtree(broker.root)
            (listed,) = self.tables.glob("t/t/metadata/snap-*")
            whole = listed.read_bytes()
            # The Avro header and every block end with the same 16-byte sync marker.
            listed.write_bytes(whole[: whole.index(whole[-16:]) + 16])
            args = "restore", "t", "--published", self.published
            self.assert_refused(broker, *args, reason=f"corrupt table file file://{listed}: ")
            # This single bit flip makes the Avro library panic.
            listed.write_bytes(whole.replace(b'"manifest_file"', b'"manifest_fi,e"'))
            self.assert_refused(broker, *args, reason=f"corrupt table file file://{listed}: ")
            listed.write_bytes(whole)
            for path in listed, *self.tables.glob("t/t/metadata/*-m0.avro"):
                intact = path.read_bytes()
                for reason, content in crafted.avro_files():
                    with self.subTest(reason, file=path.name):
                        path.write_bytes(content)
                        self.assert_refused(broker, *args, reason=f"{path.name}: {reason}")
                # Other Iceberg writers compress their manifests; that must be accepted.
                path.write_bytes(crafted.deflated(intact))
            self.assertIn("has 3 rows", command(broker, *args).stdout)

    async def test_ingest_refuses_malformed_parquet_footer(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            source, reason = broker.home / "rows.parquet", "the footer is malformed or nested too deeply"
            for content in crafted.parquet_files():
                with self.subTest(bytes=len(content)):
                    source.write_bytes(content)
                    self.assert_refused(broker, "ingest", "t", source, reason=reason)
            # An encrypted file gets its own error, because it need not be corrupt.
            source.write_bytes(b"PARE" + b"\xff" * 8 + (8).to_bytes(4, "little") + b"PARE")
            self.assert_refused(broker, "ingest", "t", source, "--format", "parquet", reason="encrypted files are not supported")


class BucketSafeguardTests(BucketPrefixMixin, ExternalTableSafeguardMixin, TwoBrokerCase):
    def corrupt_copy(self, former: LakeBroker) -> None:
        self.put(HINT, "")

    def lockable_tables(self) -> list[Path]:
        return []

    def files(self) -> list[str]:
        return sorted(self.store.keys("tables", f"{self.prefix}/"))

    async def test_late_metadata_write_does_not_return_ownership_to_former_owner(self):
        for is_recreated in False, True:
            with self.subTest(is_recreated=is_recreated), self.served() as former:
                await former.publish(0, 3)
                former.stop()
                new_owner, successor = self.other(former), self.other(former)
                undeclare(former)
                undeclare(new_owner)
                late = (former.root / "t/t.metadata.json").read_text()
                with former.unreachable():
                    self.assert_succeeds(new_owner, "restore", "t", "--published", self.published)
                    new_owner.start()
                    delete(new_owner, "t")
                    new_owner.stop()
                    if is_recreated:
                        successor.start()
                        await successor.publish(100, 2)
                        successor.stop()
                        self.corrupt_copy(former)
                    self.put("t.metadata.json", late)
                    before = self.files()
                # Start only now: with the table already open, it would upload a file before it notices the takeover.
                former.start()
                if is_recreated:
                    delete(former, "t")
                else:
                    wait_until_fenced(former)
                    former.stop()
                    self.assert_refused(former, "flush", "t", reason="belongs to")
                self.assertEqual(self.files(), before)

    async def test_purge_does_not_stage_files_on_unmounted_disk(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, "flush", "t", "--evict")
            broker.start()
            mount = broker.root / "t"
            with unmounted(broker, mount, mount / "t.metadata"):
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
                until(lambda: "[stream_directory_missing]" in broker.log() or any(mount.iterdir()), "the purge neither completed nor logged an error")
            until(lambda: offsets_of(f"{self.published}/t/t", self.store.pyiceberg()) == [1, 3], "the erased row is still in the table")

    async def test_restore_fails_on_broken_listing_pagination(self):
        with self.served() as former, s3.FaultProxy(self.store.endpoint) as proxy:
            await former.publish(0, 3)
            former.stop()
            new_owner = self.other(former)
            new_owner.config.write_text(new_owner.config.read_text().replace(self.store.endpoint, proxy.endpoint))
            for fault, reason in [("circle", "repeats a continuation token"), ("dead_end", "without a ListObjectsV2 continuation token")]:
                with self.subTest(fault):
                    proxy.heal()
                    proxy.fail(fault, path="list-type=2")
                    self.assert_refused(new_owner, "restore", "t", "--published", self.published, reason=reason)


class OversizedResponseTests(TwoBrokerCase):
    async def test_oversized_bucket_response_is_rejected(self):
        with s3.FaultProxy("http://127.0.0.1:1") as proxy:
            proxy.fail("boast")
            broker = LakeBroker(head=s3_head(proxy.endpoint), env=s3_env())
            self.addCleanup(broker.__exit__, None)
            self.assert_refused(broker, "restore", "t", "--published", "s3://tables/p", reason="the response exceeds 8 MiB")
