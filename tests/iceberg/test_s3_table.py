"""Iceberg commits to S3 with concurrent writers, lost responses, delayed requests, throttling and outages."""

import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from iceberg import table_committer as tables
from support import s3
from support import table_readers as readers

SERVER = s3.Server("bucket")


@pytest.fixture(scope="module", autouse=True)
def running_server():
    with SERVER:
        yield


class S3TableTests(unittest.TestCase):
    def setUp(self) -> None:
        self.proxy = s3.FaultProxy(SERVER.endpoint).__enter__()
        self.addCleanup(self.proxy.__exit__)
        self.directory = tempfile.TemporaryDirectory()
        self.addCleanup(self.directory.cleanup)
        self.prefix = f"pre fix/{self.id().rsplit('.', 1)[1]}"
        self.location = f"s3://bucket/{self.prefix}/log"
        self.committer = self.new_committer()
        settings = SERVER.environment()
        self.settings = {"endpoint": SERVER.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY}
        self.properties = {"s3.endpoint": SERVER.endpoint, "s3.access-key-id": settings["AWS_ACCESS_KEY_ID"],
                           "s3.secret-access-key": settings["AWS_SECRET_ACCESS_KEY"], "s3.region": "us-east-1",
                           "py-io-impl": "pyiceberg.io.pyarrow.PyArrowFileIO"}

    def new_committer(self) -> tables.Committer:
        committer = tables.Committer(SERVER.environment(self.proxy.endpoint))
        self.addCleanup(committer.close)
        return committer

    def file(self, start: int, end: int, kind: str = "sealed") -> dict:
        name = tables.new_name(kind, start, end)
        local = Path(self.directory.name) / name
        file_info = tables.parquet(local, f"{self.location}/{name}", tables.rows(start, end))
        self.assertEqual(file_info["size_bytes"], self.committer.do("upload", **{"from": str(local), "to": file_info["uri"]}))
        return file_info

    def create(self) -> dict:
        return self.committer.do("create", location=self.location, schema=tables.SCHEMA)

    def check(self, start: int, end: int) -> None:
        expected = [readers.canonical(row) for row in tables.rows(start, end)]
        metadata = self.committer.do("state")["metadata"]
        with readers.connect(self.settings) as db:
            self.assertEqual(expected, readers.by_duckdb(db, metadata))
            self.assertEqual(expected, readers.by_duckdb(db, self.location))
            self.assertEqual(expected, readers.by_duckdb(db, self.location, ", version_name_format = '%s%s.metadata.json'"))
        self.assertEqual(expected, readers.by_pyiceberg(metadata, self.properties))

    def test_readers_agree_after_each_table_operation(self) -> None:
        self.create()
        self.check(1, 1)
        parts = [self.file(start, start + 40) for start in range(1, 241, 40)]
        for part in parts:
            self.committer.do("append", files=[part], issued_through=part["end"] - 1)
        self.check(1, 241)
        self.committer.do("replace", start=41, end=161, files=[self.file(41, 161, "compacted")])
        self.check(1, 241)
        self.committer.do("expire", retention_s=0)
        orphan = self.file(900, 910)
        self.assertEqual([], self.committer.do("sweep", dry_run=True, min_age_s=3600)["orphans"])
        # Object timestamps have one-second resolution, so the orphan may not be old enough yet.
        swept = self.committer.do("sweep", dry_run=False, min_age_s=0)["orphans"]
        self.assertIn(swept, ([orphan["uri"]], []))
        self.check(1, 241)
        self.committer.do("retire", through=240, at="2026-11-29T19:17:55+00:00")
        deleted = self.committer.do("delete", location=self.location, dry_run=False)
        self.assertGreater(deleted["files"], 5)
        self.assertEqual([], [key for key in SERVER.keys("bucket", self.prefix) if not key.endswith("/")])

    def test_commit_applies_once_when_response_is_lost(self) -> None:
        """Drops the response to each PUT of a commit in turn, after the write has taken effect."""
        self.create()
        start = 1
        for path in (r"-m0\.avro", r"/snap-", r"\.metadata\.json", r"version-hint"):
            part = self.file(start, start + 10)
            self.proxy.fail("lose", method="PUT", path=path, times=1)
            answer = self.committer.ask("append", files=[part])
            self.assertEqual(1, len(self.proxy.struck), path)
            if "error" in answer:
                self.assertTrue(answer["transient"], answer)
                self.committer.do("append", files=[part])
            self.proxy.struck.clear()
            start += 10
            self.check(1, start)
        self.assertEqual(4, self.committer.do("state")["snapshots"])

    def test_next_writer_recovers_commit_with_unwritten_hint(self) -> None:
        """The first writer commits a version but cannot update the hint. The next writer finds the version and repairs the hint."""
        self.create()
        part = self.file(1, 10)
        self.proxy.fail("refuse", method="PUT", path="version-hint")
        answer = self.committer.ask("append", files=[part])
        self.assertTrue(answer["transient"], answer)
        self.proxy.heal()
        self.committer = self.new_committer()
        self.committer.do("open", location=self.location)
        again = self.committer.do("append", files=[part, self.file(10, 20)])
        self.assertEqual((1, [1, 20]), (again["added"], again["extent"]))
        self.check(1, 20)

    def deliver(self) -> None:
        """Delivers the postponed request to the store."""
        self.proxy.heal()
        until = time.monotonic() + 60
        while not self.proxy.late:
            self.assertLess(time.monotonic(), until, "the delayed request was not delivered")
            time.sleep(0.02)

    def test_delayed_hint_write_does_not_roll_table_back(self) -> None:
        self.create()
        # A gateway that temporarily rejects all such writes must not make the committer disable conditional PUTs.
        self.proxy.fail("unknown", method="PUT", path="version-hint")
        first = self.file(1, 10)
        self.assertIn("error", self.committer.ask("append", files=[first]))
        self.proxy.heal()
        self.committer.do("append", files=[first])
        self.proxy.fail("postpone", method="PUT", path="version-hint", times=1)
        for start in (10, 19):
            self.committer.do("append", files=[self.file(start, start + 9)])
        self.deliver()
        self.assertEqual([412], self.proxy.late)
        self.check(1, 28)

    def test_delayed_hint_write_after_deletion_does_not_block_recreation(self) -> None:
        self.create()
        self.proxy.fail("postpone", method="PUT", path="version-hint", times=1)
        self.committer.do("append", files=[self.file(1, 10)])
        self.committer.do("retire", through=9, at="2026-11-29T19:17:55+00:00")
        self.committer.do("delete", location=self.location, dry_run=False)
        self.deliver()
        self.create()
        self.check(1, 1)

    def test_committer_falls_back_when_if_match_is_unsupported(self) -> None:
        self.create()
        for start, kind in ((1, "mismatch"), (19, "unknown")):
            self.proxy.heal()
            self.proxy.fail(kind, header="if-match")
            self.committer = self.new_committer()
            self.committer.do("open", location=self.location)
            self.committer.do("append", files=[self.file(start, start + 9)])
            self.assertTrue(self.proxy.struck)
            self.proxy.struck.clear()
            self.committer.do("append", files=[self.file(start + 9, start + 18)])
            self.assertEqual([], self.proxy.struck, "the rejected request was repeated")
            self.check(1, start + 18)

    def test_second_writer_appends_only_missing_files(self) -> None:
        """Both writers start from the same table version."""
        self.create()
        other = self.new_committer()
        other.do("open", location=self.location)
        parts = [self.file(1, 10), self.file(10, 20)]
        self.committer.do("append", files=parts[:1])
        both = other.do("append", files=parts)
        self.assertEqual((1, [1, 20]), (both["added"], both["extent"]))
        late = self.committer.do("append", files=parts)
        self.assertEqual(0, late["added"])
        self.check(1, 20)

    def test_concurrent_writers_commit_each_file_once(self) -> None:
        """Both writers append the same files. Each row appears once, and no version is committed twice."""
        self.create()
        parts = [self.file(start, start + 5) for start in range(1, 61, 5)]

        def publish(committer: tables.Committer) -> list[dict]:
            committer.do("open", location=self.location)
            answers = []
            for part in parts:
                while "error" in (answer := committer.ask("append", files=[part])):
                    self.assertTrue(answer["transient"], answer)
                answers.append(answer)
            return answers

        with ThreadPoolExecutor() as pool:
            answers = [each for each in pool.map(publish, [self.new_committer(), self.new_committer()])]
        self.assertEqual(len(parts), sum(answer["added"] for each in answers for answer in each))
        won = [answer["version"] for each in answers for answer in each if answer["added"]]
        self.assertEqual(sorted(set(won)), sorted(won))
        self.check(1, 61)

    def test_throttled_requests_are_retried(self) -> None:
        self.create()
        self.proxy.fail("throttle", times=3)
        part = self.file(1, 10)
        self.proxy.fail("throttle", method="PUT", path="metadata", times=2)
        self.committer.do("append", files=[part])
        self.assertEqual(5, len(self.proxy.struck))
        self.check(1, 10)

    def test_append_succeeds_after_outage(self) -> None:
        self.create()
        part = self.file(1, 10)
        self.proxy.fail("refuse")
        answer = self.committer.ask("append", files=[part])
        self.assertTrue(answer["transient"], answer)
        self.assertNotIn(s3.SECRET_KEY, str(answer))
        self.assertNotIn(s3.ACCESS_KEY, str(answer))
        self.proxy.heal()
        self.committer.do("append", files=[part])
        self.check(1, 10)

    def test_missing_table_missing_bucket_and_bad_credentials_are_distinguished(self) -> None:
        self.assertIsNone(self.committer.do("open", location=self.location))
        missing = self.committer.ask("open", location="s3://no-such-bucket/log")
        self.assertIn("bucket", missing["error"])
        unauthorized = tables.Committer(SERVER.environment() | {"AWS_SECRET_ACCESS_KEY": "wrong-secret"})
        self.addCleanup(unauthorized.close)
        refused = unauthorized.ask("open", location=self.location)
        self.assertIn("[s3_access_denied]", refused["error"])
        self.assertFalse(refused["transient"])
        for text in ("wrong-secret", s3.ACCESS_KEY):
            self.assertNotIn(text, refused["error"])

    def test_large_file_uses_multipart_upload(self) -> None:
        local, back = Path(self.directory.name) / "large", Path(self.directory.name) / "back"
        with local.open("wb") as out:
            for number in range(30):
                out.write(bytes([number]) * (1 << 20))
        uri = f"s3://bucket/{self.prefix}/large"
        self.proxy.fail("throttle", method="PUT", path="partNumber=2", times=1)
        self.assertEqual(30 << 20, self.committer.do("upload", **{"from": str(local), "to": uri}))
        self.assertGreaterEqual(sum("partNumber" in path for _, path in self.proxy.seen), 5)
        self.assertEqual(30 << 20, self.committer.do("download", **{"from": uri, "to": str(back)}))
        self.assertEqual(local.read_bytes(), back.read_bytes())
        self.assertEqual([], [name.name for name in back.parent.glob(".*")])
