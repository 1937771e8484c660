"""What the disk does not tell of is not taken for missing."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from order import can_trace
from served import BINARY, PATIENCE, Served, failing, until
from test_older import call


@unittest.skipUnless(can_trace(), "needs strace")
class Unseen(unittest.TestCase):
    def test_the_log_of_a_database_that_is_missing(self):
        with Served("flush_every_s = 0") as broker:
            broker.publish_to("t", 3)
            broker.kill()
            (broker.root / "journal.db").unlink()
            log = broker.root / "journal.db-wal"
            with self.assertRaisesRegex(AssertionError, "cannot read .*journal.db-wal"):
                broker.start(failing(log, "openat", "EMFILE"))
            self.assertTrue(log.stat().st_size)

    def test_the_ends_of_the_streams(self):
        with Served() as broker:
            broker.stop()
            self.assertRaisesRegex(AssertionError, "cannot read .*journal.ends", broker.start, failing(broker.root / "journal.ends"))

    def test_a_file_of_a_log(self):
        """A purge goes by the same listing as the sweep of a start."""
        with Served() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            (broker.table() / "data/sealed/stray.parquet").touch()
            self.assertRaisesRegex(AssertionError, "cannot look at .*stray.parquet", broker.start, failing("stray.parquet"))

    def test_files_in_the_way_of_a_new_stream(self):
        with Served() as broker:
            broker.stop()
            theirs = broker.root / "backup/backup-v2024/notes/mine"
            theirs.parent.mkdir(parents=True)
            theirs.write_text("mine")
            broker.start(failing(theirs.parent, "openat", "EMFILE"))
            self.assertEqual(call(broker, "POST", "/v1/streams", {"name": "backup"}), 503)
            self.assertEqual(call(broker, "DELETE", "/v1/streams/backup", None), 404)

    def test_the_file_of_keys(self):
        keys = Path(self.enterContext(tempfile.TemporaryDirectory())) / "keys.json"
        add = BINARY, "keys", "add", "--file", keys
        subprocess.run([*add, "first"], capture_output=True, timeout=PATIENCE, check=True)
        subprocess.run([*failing(keys), *add, "second"], capture_output=True, timeout=PATIENCE)
        self.assertIn('"first"', keys.read_text())

    def test_the_registry(self):
        with Served(head="[registry]") as broker:
            self.assertEqual(broker.remote("create", "s", "--schema", broker.id_schema()), 0)
            broker.stop()
            (broker.home / "wider").write_text('{"properties":{"id":{"type":"integer"},"x":{"type":["string","null"]}},"required":["id"]}')
            migrate = BINARY, "migrate", "s", "--schema", broker.home / "wider", "--root", broker.root
            done = subprocess.run([*failing(broker.root / "registry.db"), *migrate], capture_output=True, text=True, timeout=PATIENCE)
            self.assertIn("is declared over the control API", done.stderr)
            for file in broker.root.glob("registry.db*"):
                file.unlink()
            undeclare = BINARY, "undeclare", "s", "--root", broker.root
            done = subprocess.run([*failing(broker.root / "registry.db"), *undeclare], capture_output=True, timeout=PATIENCE)
            self.assertEqual((list(broker.root.glob("registry.db*")), done.returncode), ([], 4))

    def test_the_table_of_a_deleted_stream(self):
        with Served() as broker:
            broker.stop()
            declared, tables = broker.config.read_text(), broker.root / "u/tables"
            broker.config.write_text(declared.replace('"t"', '"u"') + f'published = "file://{tables}"')
            broker.start()
            broker.publish_to("u", 3)
            broker.stop()
            files = list(tables.rglob("*.parquet"))
            self.assertTrue(files)
            broker.config.write_text(declared)
            broker.start(failing(tables / "u"))
            self.assertEqual(call(broker, "DELETE", "/v1/streams/u", None), 202)
            until(lambda: not any(file.exists() for file in files), "its rows are there")

    def test_the_directory_of_a_deleted_stream_that_was_restored_meanwhile(self):
        with Served() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            broker.config.write_text(broker.config.read_text().replace('"t"', '"u"'))
            # Its deletion comes no further than to be recorded.
            (broker.root / ".deleted").touch()
            broker.start()
            self.assertEqual(call(broker, "DELETE", "/v1/streams/t", None), 202)
            broker.kill()
            (broker.root / ".deleted").unlink()
            restore = BINARY, "restore", "t", "--published", f"file://{broker.root}", "--root", broker.home / "heir"
            subprocess.run(restore, capture_output=True, timeout=PATIENCE, check=True)
            table = broker.root / "t/t/published/t"
            self.assertTrue(table.exists())
            broker.start(failing(broker.root / "t"))
            self.assertTrue(table.exists(), "the table of the other data root")

    def test_the_claim_of_another_stream_to_the_place_of_a_deleted_one(self):
        with Served() as broker:
            broker.stop()
            declared, tables = broker.config.read_text(), broker.home / "tables"
            with_u = declared.replace('"t"', '"u"') + f'published = "file://{tables}"'
            broker.config.write_text(with_u)
            broker.start()
            broker.stop()
            broker.config.write_text(declared)
            # Its deletion comes no further than to be recorded.
            (broker.root / ".deleted").touch()
            broker.start()
            self.assertEqual(call(broker, "DELETE", "/v1/streams/u", None), 202)
            broker.kill()
            (broker.root / ".deleted").unlink()
            tables.rename(broker.home / "given up")
            broker.config.write_text(with_u.replace('root = "root"', 'root = "other"'))
            broker.start()
            broker.publish_to("u", 3)
            broker.stop()
            theirs = tables / "u/u/metadata/version-hint.text"
            self.assertTrue(theirs.exists())
            broker.config.write_text(declared)
            broker.start(failing(tables / "u/.claim", "read", "EIO:when=1"))
            until(lambda: ".claim: Input/output" in broker.log() or not theirs.exists(), "nothing comes of it")
            self.assertTrue(theirs.exists())

    def test_the_table_of_a_data_root_that_was_moved(self):
        with Served() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            hint = broker.table().relative_to(broker.root) / "metadata/version-hint.text"
            moved = broker.root.rename(broker.home / "moved")
            broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "moved"'))
            self.assertRaisesRegex(AssertionError, "move it back", broker.start, failing(moved / hint))


if __name__ == "__main__":
    unittest.main()
