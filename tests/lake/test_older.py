"""A data root that was put back from a backup gives out no offset again, and takes nothing from the tables' readers."""

import json
import shutil
import subprocess
import tempfile
import unittest

import s3
from served import BINARY, PATIENCE, Served
from test_mover import Case, s3_env, s3_head, until

OLDER = "put back from an older copy"


def command(broker: Served, *words, root=None) -> subprocess.CompletedProcess:
    words = BINARY, *words, "--config", broker.config, "--root", root or broker.root
    return subprocess.run(words, capture_output=True, text=True, env=broker.env, timeout=PATIENCE)


def ways_to_end(broker: Served) -> dict[str, tuple]:
    wider = broker.home / "wider.json"
    columns = {"id": {"type": "integer"}} | {name: {"type": ["string", "null"]} for name in ("note", "more")}
    wider.write_text(json.dumps({"type": "object", "required": ["id"], "properties": columns}))
    return {"migrate": ("migrate", "t", "--schema", wider), "retire": ("retire", "t")}


async def backed_up(broker: Served) -> None:
    await broker.publish(0, 3)
    broker.stop()
    shutil.copytree(broker.root, broker.home / "backup")


def put_back(broker: Served) -> None:
    shutil.rmtree(broker.root)
    (broker.home / "backup").rename(broker.root)


class Ended(Case):
    def done(self, broker: Served, *words, **how) -> None:
        done = command(broker, *words, **how)
        self.assertEqual(done.returncode, 0, done.stderr)

    def refused(self, broker: Served, *words, why: str = OLDER, **how) -> None:
        done = command(broker, *words, **how)
        self.assertTrue(done.returncode != 0 and why in done.stderr, (words, done))


class OnDisk(Ended):
    async def test_it_is_refused_if_its_log_has_ended_since(self):
        for way in "migrate", "retire":
            with self.subTest(way), tempfile.TemporaryDirectory() as tables, Served(stream=f'published = "file://{tables}"') as broker:
                await backed_up(broker)
                self.done(broker, *ways_to_end(broker)[way])
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()


class InBucket(Ended):
    @classmethod
    def setUpClass(cls):
        cls.store = cls.enterClassContext(s3.Server("tables"))

    def served(self, prefix: str, endpoint: str | None = None) -> Served:
        return Served(head=s3_head(endpoint or self.store.endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env())

    def hint(self, prefix: str) -> bytes:
        return self.store.client().get_object(Bucket="tables", Key=f"{prefix}/t/t.metadata/version-hint.text")["Body"].read()

    async def test_it_is_refused_if_its_log_has_ended_since_and_changes_no_document(self):
        for way in "migrate", "retire":
            with self.subTest(way), self.served(way) as broker:
                await backed_up(broker)
                self.done(broker, *ways_to_end(broker)[way])
                hint = self.hint(way)
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()
                for words in *ways_to_end(broker).values(), ("flush", "t"), ("retain", "t", "--max-age", "1d"):
                    self.refused(broker, *words)
                self.assertEqual(self.hint(way), hint)

    async def test_it_changes_no_document_when_the_bucket_answers_only_after_the_start(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("late", proxy.endpoint) as broker:
            await backed_up(broker)
            self.done(broker, *ways_to_end(broker)["migrate"])
            hint = self.hint("late")
            put_back(broker)
            proxy.fail("deny")
            broker.start()
            proxy.heal()
            await broker.publish(3, 1)
            until(lambda: broker.metrics()["streamcast_stream_sealed_end_offset"] == 5, "the row is not sealed")
            broker.process.terminate()
            broker.process.wait(2 * PATIENCE)
            self.assertIn(OLDER, broker.log())
            self.assertEqual(self.hint("late"), hint)

    async def test_no_command_goes_on_from_its_end_if_the_table_has_more_rows(self):
        with self.served("more") as broker:
            await backed_up(broker)
            broker.start()
            await broker.publish(3, 3)
            broker.stop()
            put_back(broker)
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            for words in *ways_to_end(broker).values(), ("ingest", "t", broker.home / "rows.ndjson"):
                self.refused(broker, *words)
            self.assertEqual(json.loads(command(broker, "show", "t", "--json").stdout)["end_offset"], 4)

    async def test_a_restore_takes_the_place_of_nothing_that_is_not_the_stream(self):
        with self.served("taken") as broker, Served() as other:
            for each in broker, other:
                await each.publish(0, 3)
                each.stop()
            restore = "restore", "t", "--published", "s3://tables/taken"
            theirs = broker.home / "new/t/t/data/sealed/theirs.parquet"
            theirs.parent.mkdir(parents=True)
            theirs.write_text("rows")
            self.refused(broker, *restore, root=broker.home / "new", why="theirs.parquet is where it would keep its rows")
            for lost in *other.root.glob("journal.*"), *other.root.glob("lake.db*"):
                lost.unlink()
            self.refused(broker, *restore, root=other.root, why="that the journal does not have")
            theirs.unlink()
            self.done(broker, *restore, root=broker.home / "new")


if __name__ == "__main__":
    unittest.main()
