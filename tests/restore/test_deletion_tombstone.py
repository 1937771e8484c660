"""The tombstone left by deleting a restored stream, and its effect on former owners and later restores."""

import json
import os
import shutil
import stat
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, until
from support.lake_commands import CommandCase, delete, undeclare, writing_to
from support.settings import BINARY


def waits_for(process: subprocess.Popen, lock: Path) -> bool:
    """Returns whether `process` has the file `lock` open for writing."""
    with suppress(OSError):
        return any(fd.readlink() == lock and fd.lstat().st_mode & stat.S_IWUSR for fd in Path(f"/proc/{process.pid}/fd").iterdir())
    return False


class TombstoneTests(CommandCase):
    async def asyncSetUp(self):
        """`former` has published three rows, and is stopped."""
        await super().asyncSetUp()
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.former = self.enterContext(LakeBroker(stream=f'published = "file://{self.tables}"'))
        await self.former.publish(0, 3)
        self.former.stop()
        undeclare(self.former)

    def restored(self, published: Path) -> LakeBroker:
        new_owner = LakeBroker()
        self.addCleanup(new_owner.__exit__, None)
        undeclare(new_owner)
        self.assert_succeeds(new_owner, "restore", "t", "--published", f"file://{published}")
        return new_owner

    def deleted(self, broker: LakeBroker) -> None:
        broker.start()
        delete(broker, "t")
        broker.stop()

    def tombstones(self) -> list[str]:
        return [path.read_text() for path in self.tables.glob("t/.deleted-*")]

    async def test_former_owner_starts_after_accept_loss_without_touching_tables(self):
        earlier = shutil.copy(self.former.root / "journal.db", self.former.home)
        self.former.start()
        await self.former.publish(3, 3)
        self.former.kill()
        (self.former.root / "journal.db-wal").unlink()
        shutil.copy(earlier, self.former.root)
        self.deleted(self.restored(self.tables))
        left = sorted(self.tables.rglob("*"))
        self.assert_succeeds(self.former, "accept-loss")
        self.former.start()
        self.assertEqual(sorted(self.tables.rglob("*")), left)

    async def test_tombstone_names_last_owner_until_next_restore(self):
        second = self.restored(self.tables)
        third = self.restored(self.tables)
        self.deleted(third)
        self.deleted(second)
        self.assertEqual([str(third.root) in text for text in self.tombstones()], [True])
        self.restored(self.former.root)
        self.assertEqual(self.tombstones(), [])

    async def test_slow_deletion_removes_nothing_from_successful_restore(self):
        owner, claim = self.restored(self.tables), self.tables.resolve() / "t/.claim"
        new_owner = LakeBroker()
        self.addCleanup(new_owner.__exit__, None)
        undeclare(new_owner)
        owner.start()
        # A FIFO blocks the deletion when it reads the tombstone.
        pipe = claim.with_name(".deleted-" + json.loads(claim.read_text())["stream_id"])
        os.mkfifo(pipe)
        with ThreadPoolExecutor(1) as pool:
            deleted = pool.submit(delete, owner, "t")
            with writing_to(pipe):
                pipe.unlink()
                args = BINARY, "restore", "t", "--published", f"file://{self.tables}", "--config", new_owner.config
                restore = self.enterContext(subprocess.Popen(args, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
                until(lambda: restore.poll() is not None or waits_for(restore, claim), "the restore neither exited nor blocked")
            deleted.result()
        is_restored = restore.wait(TIMEOUT_S) == 0
        exists = [any(claim.parent.glob(name)) for name in (".claim", ".documents-*", "t/metadata")]
        self.assertEqual(exists, [is_restored] * 3)
