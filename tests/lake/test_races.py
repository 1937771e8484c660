"""Two data roots and one bucket: a request of the one is slow, and meanwhile the other restores the stream, or ends its log."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import s3
from served import Served, until
from test_mover import WithBucket, s3_env, s3_head
from test_older import Ended, call, command, delete, undeclare, ways_to_end

TABLE_VERSION, HINT = r"/metadata/\d+.*json$", "/t.metadata/version-hint.text$"


class Races(WithBucket, Ended):
    async def asyncSetUp(self):
        """`former` has published three rows. It and `rival` get to the bucket through `proxy`, and `heir` without."""
        await super().asyncSetUp()
        self.restore = "restore", "t", "--published", f"s3://tables/{self.place}"
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.former = self.enterContext(Served(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.restore[-1]}"', env=s3_env()))
        await self.former.publish(0, 3)
        self.former.stop()
        undeclare(self.former)
        self.rival, self.heir = self.without_streams(self.proxy.endpoint), self.without_streams(self.store.endpoint)

    def without_streams(self, endpoint: str) -> Served:
        broker = Served(head=s3_head(endpoint), env=s3_env())
        self.addCleanup(broker.__exit__, None)
        undeclare(broker)
        return broker

    @contextmanager
    def slow(self, path: str, work, method: str = "PUT"):
        """Does `work`, whose first such request is held meanwhile. Gives its future."""
        with ThreadPoolExecutor(1) as pool:
            self.proxy.fail("hold", method, path, times=1)
            future = pool.submit(work)
            try:
                until(lambda: self.proxy.struck, "no request is held")
                yield future
            finally:
                self.proxy.heal()

    def restored(self) -> subprocess.CompletedProcess:
        """By `heir`, which does not see that the former data root is at work."""
        with self.former.cut_off():
            return command(self.heir, *self.restore)

    def objects(self, below: str = "") -> dict[str, bytes]:
        read = lambda key: self.store.client().get_object(Bucket="tables", Key=key)["Body"].read()
        return {key: read(key) for key in self.store.keys("tables", f"{self.place}/t/{below}")}

    async def goes_on(self, broker: Served) -> None:
        """It has the table and the documents."""
        broker.start()
        await broker.publish(9, 1)
        broker.stop()
        self.done(broker, "flush", "t", "--evict")
        self.done(broker, "retain", "t", "--max-age", "90d")
        self.assertEqual(json.loads(self.objects("t.metadata.json").popitem()[1])["data_root"], str(broker.root))

    async def test_a_deletion_leaves_the_table_that_was_restored_meanwhile(self):
        self.former.start()
        with self.slow(TABLE_VERSION, lambda: delete(self.former, "t")) as deleted:
            self.assertEqual(self.restored().returncode, 0)
            files = self.objects("t/data/")
        deleted.result()
        self.assertEqual(self.objects("t/data/"), files)
        await self.goes_on(self.heir)

    async def test_a_retirement_leaves_the_documents_that_were_restored_meanwhile(self):
        with self.slow(HINT, lambda: command(self.former, "retire", "t")) as retired:
            self.assertEqual(self.restored().returncode, 0)
        self.assertNotEqual(retired.result().returncode, 0)
        await self.goes_on(self.heir)

    async def test_an_erasure_leaves_the_holes_that_were_written_meanwhile(self):
        self.former.start()
        with self.slow("/holes.json$", lambda: call(self.former, "POST", "/v1/streams/t/erasures", {"where": {"id": 0}})):
            self.assertEqual(self.restored().returncode, 0)
            self.heir.start()
            self.assertEqual(call(self.heir, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            self.heir.stop()
            holes = self.objects("t.metadata/holes.json")
        self.assertTrue(holes)
        until(lambda: self.proxy.late, "the request is not delivered")
        self.former.stop()
        self.assertEqual(self.objects("t.metadata/holes.json"), holes)

    async def test_a_purge_that_was_cut_off_leaves_its_file_to_the_heir_that_has_replaced_it(self):
        erase = lambda broker, row: call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": row}})
        self.former.start()
        with self.slow("/t/metadata/version-hint.text$", lambda: erase(self.former, 0)) as erased:
            self.assertEqual(erased.result(), 200)
            self.former.kill()
            self.done(self.heir, *self.restore)
            self.heir.start()
            self.assertEqual(erase(self.heir, 1), 200)
            self.heir.stop()
            self.done(self.heir, "flush", "t")
            files = list(self.objects("t/data/"))
            self.refused(self.former, "maintain", why="which restored it")
            self.assertEqual(list(self.objects("t/data/")), files)

    async def test_a_restore_is_refused_when_the_log_has_ended_meanwhile(self):
        with self.slow(TABLE_VERSION, lambda: command(self.rival, *self.restore)) as restored:
            self.done(self.former, *ways_to_end(self.former)["migrate"])
        self.assertIn("try again", restored.result().stderr)
        self.done(self.former, "maintain", "t")
        await self.goes_on(self.former)

    async def test_of_two_restores_that_find_no_table_the_slower_is_refused(self):
        self.done(self.former, *ways_to_end(self.former)["migrate"])
        with self.slow(TABLE_VERSION, lambda: command(self.rival, *self.restore)) as restored:
            self.done(self.heir, *self.restore)
        self.assertIn("try again", restored.result().stderr)
        await self.goes_on(self.heir)

    async def test_the_slower_of_two_restores_does_not_get_the_offsets_of_the_other(self):
        with self.slow(TABLE_VERSION, lambda: command(self.rival, *self.restore)) as restored:
            self.done(self.heir, *self.restore)
        self.assertIn("belongs to", restored.result().stderr)
        await self.goes_on(self.heir)

    async def test_whoever_has_the_last_table_gets_the_earlier_and_the_documents(self):
        self.done(self.former, *ways_to_end(self.former)["migrate"])
        for path in "/t/t" + TABLE_VERSION, HINT:
            self.proxy.struck.clear()
            rival, heir = self.without_streams(self.proxy.endpoint), self.without_streams(self.store.endpoint)
            with self.subTest(path):
                with self.slow(path, lambda: command(rival, *self.restore)) as restored:
                    self.done(heir, *self.restore)
                self.assertIn("belongs to", restored.result().stderr)
                await self.goes_on(heir)
                self.done(heir, "maintain", "t")

    async def test_no_restore_succeeds_once_an_earlier_table_is_being_deleted(self):
        self.done(self.former, *ways_to_end(self.former)["migrate"])
        self.former.start()
        await self.former.publish(3, 1)
        await self.former.comes_to("published", 5)
        with self.slow("", lambda: delete(self.former, "t"), "POST") as deleted:
            self.assertIn("marked as finished", self.restored().stderr)
        deleted.result()
        self.assertEqual(self.objects(), {})

    async def test_a_deletion_leaves_all_to_a_restore_that_revives_the_stream(self):
        self.done(self.former, "retire", "t")
        with self.slow("/t/t" + TABLE_VERSION, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            before = self.objects()
            self.former.start()
            delete(self.former, "t")
            self.former.stop()
            self.assertLessEqual(before.keys(), self.objects().keys())
        self.assertEqual(restored.result().returncode, 0, restored.result().stderr)
        await self.goes_on(self.rival)

    async def test_also_to_one_that_takes_the_next_table_just_before_that_is_marked(self):
        former, self.restore = self.former, (*self.restore, "--revive")
        self.done(former, "retire", "t")
        # The version that would name its owner.
        self.proxy.fail("deny", "PUT", "/t-v2/metadata/00001-")
        self.refused(self.rival, *self.restore, why="t-v2")
        self.proxy.heal()
        self.proxy.struck.clear()
        former.start()
        with self.slow("/t-v2" + TABLE_VERSION, lambda: call(former, "DELETE", "/v1/streams/t", None)):
            self.assertEqual(self.restored().returncode, 0)
            restored = self.objects()
        until(lambda: "cannot be cleared yet" in former.log(), "the mark is not refused")
        # It would try again in half a minute.
        former.stop()
        former.start()
        until(lambda: not any((former.root / ".deleted").iterdir()), "it is not deleted")
        self.assertLessEqual(restored.items(), self.objects().items())
        await self.goes_on(self.heir)

    async def test_no_offset_is_given_again_after_a_revival_that_the_documents_there_lack(self):
        self.done(self.former, "retire", "t")
        self.proxy.fail("deny", "PUT", r"t\.metadata/\d")
        # It holds in the data root, whose broker would take rows from offset 4 on.
        self.assertEqual(command(self.former, "revive", "t").returncode, 4)
        self.former.root.rename(self.former.home / "lost")
        done = command(self.heir, *self.restore, "--revive")
        self.assertIn(f"the next row gets offset {4 + 2**40}\n", done.stdout, done)

    def migrated_in_the_data_root_alone(self) -> None:
        self.proxy.fail("deny", "PUT", r"t\.metadata/\d")
        self.refused(self.former, *ways_to_end(self.former)["migrate"], why="holds all the same")

    async def test_nothing_is_published_of_a_log_that_the_documents_there_lack(self):
        self.migrated_in_the_data_root_alone()
        self.former.start()
        await self.former.publish(3, 1)
        self.former.kill()
        self.refused(self.former, "flush", "t", why="no access to")
        self.assertEqual(list(self.objects("t-v2/")), [])
        self.proxy.heal()
        self.done(self.former, "flush", "t")
        self.assertIn("t-v2 has 1 row", self.restored_after_loss().stdout)

    async def test_no_table_is_marked_as_finished_before_the_documents_there_say_so(self):
        self.migrated_in_the_data_root_alone()
        self.refused(self.former, "retire", "t", why="no access to")
        done = self.restored_after_loss()
        self.assertIn("t has 3 rows", done.stdout, done)
        self.assertEqual(list(self.objects("t-v2/")), [])

    async def lost_after_that(self) -> None:
        """The journal loses a row of a log that the documents there lack. That cannot be accepted until they can be written."""
        self.migrated_in_the_data_root_alone()
        # A row that is sealed would not be lost.
        self.former.config.write_text(self.former.config.read_text().replace("lake = {", "lake = { maintain = false,"))
        earlier = shutil.copy(self.former.root / "journal.db", self.former.home)
        self.former.start()
        await self.former.publish(3, 1)
        self.former.kill()
        (self.former.root / "journal.db-wal").unlink()
        shutil.copy(earlier, self.former.root)
        self.refused(self.former, "accept-loss", why="no access to")
        self.proxy.heal()

    async def test_accepting_a_loss_has_the_documents_there_name_its_log(self):
        await self.lost_after_that()
        self.done(self.former, "accept-loss")
        self.assertIn("t-v2 has 0 rows", self.restored_after_loss().stdout)

    async def test_accepting_a_loss_makes_no_table_for_a_log_that_the_heir_lacks(self):
        await self.lost_after_that()
        self.done(self.heir, *self.restore)
        self.done(self.former, "accept-loss")
        # The next migration of the heir would come upon it.
        self.assertEqual(list(self.objects("t-v2/")), [])

    async def test_nothing_is_published_of_a_stream_that_has_no_documents_there(self):
        new = Served(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.restore[-1]}/new"', env=s3_env())
        self.addCleanup(new.__exit__, None)
        self.proxy.fail("deny", "PUT", r"t\.metadata")
        self.refused(new, "serve", why="no access to")
        # The data root has the stream now, and its start waits for no bucket.
        new.start()
        await new.publish(0, 1)
        new.kill()
        self.refused(new, "flush", "t", why="no access to")
        self.assertEqual(self.store.keys("tables", f"{self.place}/new/"), [])

    async def test_ending_a_log_without_rows_makes_no_table_before_the_documents_are_there(self):
        place = f"{self.restore[-1]}/new"
        new = Served(head=s3_head(self.proxy.endpoint), stream=f'published = "{place}"', env=s3_env())
        self.addCleanup(new.__exit__, None)
        self.proxy.fail("deny", "PUT", r"t\.metadata")
        self.refused(new, "serve", why="no access to")
        undeclare(new)
        for words in ways_to_end(new).values():
            self.refused(new, *words, why="no access to")
            # After a crash the log would go on, and rows do not wait for the documents where there is a table.
            self.assertEqual(self.store.keys("tables", f"{self.place}/new/"), [])
        self.proxy.heal()
        self.done(new, "retire", "t")
        self.done(self.heir, "restore", "t", "--published", place, "--revive")

    async def test_a_migration_takes_no_table_that_has_rows(self):
        client, before = self.store.client(), self.objects()
        self.done(self.former, *ways_to_end(self.former)["migrate"])
        self.former.start()
        await self.former.publish(3, 1)
        self.former.stop()
        # All but the new table is set back.
        for key in self.objects().keys() - self.objects("t-v2/").keys():
            client.delete_object(Bucket="tables", Key=key)
        for key, body in before.items():
            client.put_object(Bucket="tables", Key=key, Body=body)
        self.assertIn("t has 3 rows", self.restored_after_loss().stdout)
        self.refused(self.heir, *ways_to_end(self.heir)["migrate"], why="t-v2 cannot be taken up: it has rows")

    async def test_ending_a_log_without_rows_brings_no_table_back_that_the_heir_has_deleted(self):
        place = f"{self.restore[-1]}/new"
        empty = self.enterContext(Served(head=s3_head(self.store.endpoint), stream=f'published = "{place}"', env=s3_env()))
        empty.stop()
        self.done(self.heir, "restore", "t", "--published", place)
        self.done(self.heir, *ways_to_end(self.heir)["migrate"])
        table = lambda: self.store.keys("tables", f"{self.place}/new/t/t/")
        # As its retention does.
        for key in table():
            self.store.client().delete_object(Bucket="tables", Key=key)
        self.refused(empty, "retire", "t", why="which restored it")
        self.assertEqual(table(), [])

    def restored_after_loss(self) -> subprocess.CompletedProcess:
        self.former.root.rename(self.former.home / "lost")
        return command(self.heir, *self.restore)

    async def test_a_revival_that_a_deletion_has_overtaken_leaves_no_table(self):
        self.done(self.former, "retire", "t")
        with self.slow("/t-v2" + TABLE_VERSION, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            self.former.start()
            delete(self.former, "t")
        self.assertNotEqual(restored.result().returncode, 0)
        self.assertEqual(list(self.objects()), [], restored.result().stderr)

    async def test_it_deletes_no_file_that_waits_for_that_table(self):
        self.done(self.former, "retire", "t")
        waiting = f"{self.place}/t/t-v2/data/sealed/4-5-00000000.parquet"
        with self.slow("/t-v2" + TABLE_VERSION, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            self.former.start()
            delete(self.former, "t")
            # As the next stream of the name uploads it.
            self.store.client().put_object(Bucket="tables", Key=waiting, Body=b"rows")
        self.assertNotEqual(restored.result().returncode, 0)
        self.assertIn(waiting, self.objects())

    async def test_the_restored_document_is_not_taken_for_the_oldest(self):
        for days in range(1, 12):
            self.done(self.former, "retain", "t", "--max-age", f"{days}d")
        with self.slow("/t.metadata.json$", lambda: command(self.former, "retain", "t", "--max-age", "30d")):
            self.assertEqual(self.restored().returncode, 0)
        await self.goes_on(self.heir)
