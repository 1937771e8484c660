"""An I/O error from stat, open or read must never be treated as "file not found"."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from power.sync_trace import can_trace
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, failing, until
from support.lake_commands import call
from support.settings import BINARY


@unittest.skipUnless(can_trace(), "needs strace")
class IoErrorTests(unittest.TestCase):
    def test_unreadable_wal_of_missing_database_fails_startup(self):
        with LakeBroker("flush_every_s = 0") as broker:
            broker.publish_to("t", 3)
            broker.kill()
            (broker.root / "journal.db").unlink()
            log = broker.root / "journal.db-wal"
            with self.assertRaisesRegex(AssertionError, "journal.db-wal is unreadable"):
                broker.start(failing(log, "openat", "EMFILE"))
            self.assertTrue(log.stat().st_size)

    def test_stat_error_on_journal_ends_fails_startup(self):
        with LakeBroker() as broker:
            broker.stop()
            self.assertRaisesRegex(AssertionError, "cannot read .*journal.ends", broker.start, failing(broker.root / "journal.ends"))

    def test_stat_error_on_data_file_fails_the_stream(self):
        """Purges use the same directory listing as the startup sweep, so this covers them too."""
        with LakeBroker() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            (broker.table() / "data/sealed/stray.parquet").touch()
            broker.start_without_stream("cannot stat .*stray.parquet", failing("stray.parquet"))

    def test_unreadable_directory_blocks_stream_creation(self):
        with LakeBroker() as broker:
            broker.stop()
            theirs = broker.root / "backup/backup-v2024/notes/mine"
            theirs.parent.mkdir(parents=True)
            theirs.write_text("mine")
            broker.start(failing(theirs.parent, "openat", "EMFILE"))
            self.assertEqual(call(broker, "POST", "/v1/streams", {"name": "backup"}), 503)
            self.assertEqual(call(broker, "DELETE", "/v1/streams/backup", None), 404)

    def test_stat_error_on_key_file_does_not_drop_existing_keys(self):
        keys = Path(self.enterContext(tempfile.TemporaryDirectory())) / "keys.json"
        add = BINARY, "keys", "add", "--file", keys
        subprocess.run([*add, "first"], capture_output=True, timeout=TIMEOUT_S, check=True)
        subprocess.run([*failing(keys), *add, "second"], capture_output=True, timeout=TIMEOUT_S)
        self.assertIn('"first"', keys.read_text())

    def test_stat_error_on_table_does_not_skip_its_deletion(self):
        with LakeBroker() as broker:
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
            until(lambda: not any(file.exists() for file in files), "the data files were not deleted")

    def test_stat_error_does_not_delete_table_restored_elsewhere(self):
        with LakeBroker() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            broker.config.write_text(broker.config.read_text().replace('"t"', '"u"'))
            # A file named .deleted stalls the deletion right after it is recorded.
            (broker.root / ".deleted").touch()
            broker.start()
            self.assertEqual(call(broker, "DELETE", "/v1/streams/t", None), 202)
            broker.kill()
            (broker.root / ".deleted").unlink()
            restore = BINARY, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", "--root", broker.home / "heir"
            subprocess.run(restore, capture_output=True, timeout=TIMEOUT_S, check=True)
            table = broker.root / "t/t/published/t"
            self.assertTrue(table.exists())
            broker.start(failing(broker.root / "t"))
            self.assertTrue(table.exists(), "the other data root's table was deleted")

    def test_unreadable_claim_does_not_delete_table_of_another_stream(self):
        with LakeBroker() as broker:
            broker.stop()
            declared, tables = broker.config.read_text(), broker.home / "tables"
            with_u = declared.replace('"t"', '"u"') + f'published = "file://{tables}"'
            broker.config.write_text(with_u)
            broker.start()
            broker.stop()
            broker.config.write_text(declared)
            # A file named .deleted stalls the deletion right after it is recorded.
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
            broker.start(failing(tables / "u/.ownership", "read", "EIO:when=1"))
            until(lambda: ".ownership: Input/output" in broker.log() or not theirs.exists(), "the deletion neither failed nor completed")
            self.assertTrue(theirs.exists())

    def test_stat_error_on_version_hint_does_not_hide_moved_data_root(self):
        with LakeBroker() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            hint = broker.table().relative_to(broker.root) / "metadata/version-hint.text"
            moved = broker.root.rename(broker.home / "moved")
            broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "moved"'))
            self.assertRaisesRegex(AssertionError, r"\[data_root_moved\]", broker.start, failing(moved / hint))
