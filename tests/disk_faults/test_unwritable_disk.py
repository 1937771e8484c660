"""Disks that have free bytes but reject writes: no free inodes, a read-only mount, or missing permissions."""

import contextlib
import json
import os
import shutil
import subprocess
import threading
import unittest
import uuid
from pathlib import Path

from support.broker import ADAPTER, A, AsyncTestCase, Broker, StartFailed, eventually, http, rows, stream
from support.cli_case import declare
from support.disk_faults import create, fill_all, take_inodes, use_up_inodes
from support.disks import small_disk


@contextlib.contextmanager
def without_inodes(disk: Path):
    """Keeps the disk out of inodes, including any that are freed meanwhile."""
    over = threading.Event()

    def resume() -> None:
        while not over.wait(0.001):
            take_inodes(disk)

    use_up_inodes(disk)
    thread = threading.Thread(target=resume)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def make_read_only(disk: Path) -> None:
    """Aborts the file system, as ext4 does after an error, even with files open for writing."""
    if subprocess.run(["mount", "-o", "remount,abort", disk], capture_output=True).returncode != 0:
        raise unittest.SkipTest("it is no ext4")


class UnwritableDisk(AsyncTestCase):
    async def test_failed_deletion_does_not_report_the_stream_as_gone(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                self.assertEqual(await create(broker, "h"), 201)
                # Restart to empty the WAL: a failed checkpoint fsync would stop the broker.
                await broker.restart()
                make_read_only(disk)
                codes = [(await http(broker.port, method, "/v1/streams/h")).code for method in ("DELETE", "DELETE", "GET")]
                self.assertEqual(codes[:2], [503, 503])
                self.assertIn(codes[2], (200, 503))

    async def test_startup_reports_inode_exhaustion(self):
        with small_disk(64) as disk:
            async with Broker(stream("r", A), root=disk / "root") as broker:
                await broker.stop()
                # The broker keeps the empty WAL for the next startup; the `sqlite3` shell would delete it.
                (broker.root / "journal.db-wal").unlink()
                with without_inodes(disk), self.assertRaisesRegex(StartFailed, "inode"):
                    await broker.start()

    async def test_read_only_database_fails_startup(self):
        async with Broker(stream("r", A), registry={}, prefix=[] if os.getuid() else ["setpriv", "--bounding-set=-dac_override"]) as broker:
            await broker.stop()
            for name in "lake.db", "lake.db-shm", "journal.db-shm", "journal.db-wal", "journal.db":
                (broker.root / name).chmod(0o444)
                with self.assertRaisesRegex(StartFailed, f"cannot write .*/{name}: Permission denied"):
                    await broker.start()
                (broker.root / name).chmod(0o644)
            for name, attribute in ("journal.db", "i"), ("lake.db", "a"):
                # chattr is not available to every user or on every file system.
                if shutil.which("chattr") and subprocess.run(["chattr", f"+{attribute}", broker.root / name], capture_output=True).returncode == 0:
                    try:
                        with self.assertRaisesRegex(StartFailed, f"cannot write .*/{name}: it is immutable or append-only"):
                            await broker.start()
                    finally:
                        subprocess.run(["chattr", f"-{attribute}", broker.root / name], check=True)
            await broker.start()
            self.assertEqual(await broker.publish("r", rows(1, 1)), [{"ok": [1]}])

    async def test_cleanup_failure_of_a_deleted_stream_logs_the_path_and_cause(self):
        async with Broker() as broker:
            created = await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')
            trash = broker.root / ".deleted" / str(uuid.UUID(json.loads(created.text)["id"].removeprefix("str_")))
            trash.mkdir(parents=True)
            # Create a file where the cleanup expects a directory.
            (trash / ".doomed").touch()
            await http(broker.port, "DELETE", "/v1/streams/h")
            await eventually(lambda: "cannot purge deleted stream" in broker.log_path.read_text(), "the warning was not logged")
            self.assertRegex(broker.log_path.read_text(), f"cannot delete [^ ]*/{trash.name}: Not a directory")

    async def test_control_request_that_fails_on_a_full_disk_is_retryable(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root", registry={}) as broker:
                await fill_all(disk, broker)
                for number in range(1000):
                    if (answer := await declare(broker, f"s{number}", A)).code not in (202, 429):
                        break
                self.assertEqual((answer.code, json.loads(answer.text)["error"]["retryable"]), (503, True))
                (disk / "ballast").unlink()
                os.sync()
                self.assertEqual((await declare(broker, f"s{number}", A)).code, 202)

    async def test_doctor_reports_inode_exhaustion(self):
        with small_disk(64) as disk, without_inodes(disk):
            done = subprocess.run([ADAPTER.program(), "doctor", "--json", "--root", disk], capture_output=True, text=True, timeout=60)
            self.assertTrue('"name":"free inodes","level":"fail"' in done.stdout, done.stdout[-600:])

    async def test_seal_failure_logs_inode_exhaustion(self):
        with small_disk(64) as disk:
            broker = Broker(stream("r", A), root=disk / "root")
            broker.config["maintenance"] = {"flush_every": 0.1, "seal_every": 0.02}
            async with broker:
                with without_inodes(disk):
                    await broker.publish("r", rows(0, 3))
                    await eventually(lambda: "sealing failed" in broker.log_path.read_text(), "the warning was not logged")
                    self.assertIn("inode", broker.log_path.read_text().split("sealing failed")[1])
