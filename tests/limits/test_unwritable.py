"""A disk that has bytes and takes nothing all the same: it has no inode left, or has become read-only."""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import threading
import unittest
import uuid
from pathlib import Path

from broker import A, ADAPTER, Broker, Case, StartFailed, eventually, http, rows, stream
from disks import small_disk
from test_commands import declare
from test_disk import fill_all

NUMBERS = itertools.count()


async def create(broker: Broker, name: str) -> int:
    return (await http(broker.port, "POST", "/v1/streams", body=b'{"name":"%s"}' % name.encode())).code


def take_inodes(disk: Path) -> None:
    """Fills the directory `crumbs` of a disk with empty files."""
    with contextlib.suppress(OSError):
        while True:
            (disk / "crumbs" / str(next(NUMBERS))).touch()


def use_up_inodes(disk: Path) -> None:
    (disk / "crumbs").mkdir()
    if subprocess.run(["stat", "-f", "-c", "%T", disk], capture_output=True, text=True).stdout.strip() == "tmpfs":
        subprocess.run(["mount", "-o", "remount,nr_inodes=4096", disk], check=True)
    take_inodes(disk)
    assert os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize > 8 << 20, "it lacks bytes as well"


@contextlib.contextmanager
def without_inodes(disk: Path):
    """Takes the inodes that are free on a disk, and those that become free meanwhile."""
    over = threading.Event()

    def go_on() -> None:
        while not over.wait(0.001):
            take_inodes(disk)

    use_up_inodes(disk)
    thread = threading.Thread(target=go_on)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def make_read_only(disk: Path) -> None:
    """As ext4 does after an error, although files are open for writing."""
    if subprocess.run(["mount", "-o", "remount,abort", disk], capture_output=True).returncode != 0:
        raise unittest.SkipTest("it is no ext4")


class Unwritable(Case):
    async def test_a_stream_that_could_not_be_deleted_is_not_said_to_be_gone(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                self.assertEqual(await create(broker, "h"), 201)
                # Nothing is left to move into the journal: a sync of that which fails ends the broker.
                await broker.restart()
                make_read_only(disk)
                codes = [(await http(broker.port, method, "/v1/streams/h")).code for method in ("DELETE", "DELETE", "GET")]
                self.assertEqual(codes[:2], [503, 503])
                self.assertIn(codes[2], (200, 503))

    async def test_a_start_that_lacks_an_inode_says_so(self):
        with small_disk(64) as disk:
            async with Broker(stream("r", A), root=disk / "root") as broker:
                await broker.stop()
                # Empty, it has been kept for the next start; `sqlite3` would have deleted it.
                (broker.root / "journal.db-wal").unlink()
                with without_inodes(disk), self.assertRaisesRegex(StartFailed, "inode"):
                    await broker.start()

    async def test_a_database_that_may_not_be_written_is_not_served(self):
        async with Broker(stream("r", A), registry={}, prefix=[] if os.getuid() else ["setpriv", "--bounding-set=-dac_override"]) as broker:
            await broker.stop()
            for name in "registry.db", "lake.db-shm", "journal.db-shm", "journal.db-wal", "journal.db":
                (broker.root / name).chmod(0o444)
                with self.assertRaisesRegex(StartFailed, f"cannot write .*/{name}: Permission denied"):
                    await broker.start()
                (broker.root / name).chmod(0o644)
            for name, attribute in ("journal.db", "i"), ("registry.db", "a"):
                # Not every user and file system can.
                if shutil.which("chattr") and subprocess.run(["chattr", f"+{attribute}", broker.root / name], capture_output=True).returncode == 0:
                    try:
                        with self.assertRaisesRegex(StartFailed, f"cannot write .*/{name}: it is immutable or append-only"):
                            await broker.start()
                    finally:
                        subprocess.run(["chattr", f"-{attribute}", broker.root / name], check=True)
            await broker.start()
            self.assertEqual(await broker.publish("r", rows(1, 1)), [{"ok": [1]}])

    async def test_what_keeps_a_deleted_stream_from_being_cleared_is_named(self):
        async with Broker() as broker:
            made = await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')
            trash = broker.root / ".deleted" / str(uuid.UUID(json.loads(made.text)["id"].removeprefix("str_")))
            trash.mkdir(parents=True)
            # A directory is expected.
            (trash / ".doomed").touch()
            await http(broker.port, "DELETE", "/v1/streams/h")
            await eventually(lambda: "cannot be cleared yet" in broker.log_path.read_text(), "no warning")
            self.assertRegex(broker.log_path.read_text(), f"cannot delete [^ ]*/{trash.name}: Not a directory")

    async def test_a_control_call_that_the_disk_refuses_may_be_repeated(self):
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

    async def test_doctor_tells_of_inodes(self):
        with small_disk(64) as disk, without_inodes(disk):
            done = subprocess.run([ADAPTER.program(), "doctor", "--json", "--root", disk], capture_output=True, text=True, timeout=60)
            self.assertTrue('"name":"free inodes","level":"fail"' in done.stdout, done.stdout[-600:])

    async def test_the_log_tells_of_inodes(self):
        with small_disk(64) as disk:
            broker = Broker(stream("r", A), root=disk / "root")
            broker.config["maintenance"] = {"flush_every": 0.1, "seal_every": 0.02}
            async with broker:
                with without_inodes(disk):
                    await broker.publish("r", rows(0, 3))
                    await eventually(lambda: "sealing failed" in broker.log_path.read_text(), "no warning")
                    self.assertIn("inode", broker.log_path.read_text().split("sealing failed")[1])
