"""The ownership record left by deleting a restored stream, and its effect on former owners and later streams."""

import json
import shutil
import tempfile
from pathlib import Path

from support.lake_broker import LakeBroker
from support.lake_commands import CommandCase, delete, undeclare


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
        self.assert_succeeds(new_owner, "restore", "t", "--published", f"file://{published}", "--take-over", "--yes")
        return new_owner

    def deleted(self, broker: LakeBroker) -> None:
        broker.start()
        delete(broker, "t")
        broker.stop()

    async def test_record_names_the_last_owner_and_a_new_stream_continues_its_epochs(self):
        record = lambda: json.loads((self.tables / "t/.ownership").read_text())
        second = self.restored(self.tables)
        third = self.restored(self.tables)
        self.deleted(third)
        self.deleted(second)
        self.assertEqual([record()[key] for key in ("state", "epoch", "data_root")], ["deleted", 3, str(third.root)])
        with LakeBroker(stream=f'published = "file://{self.tables}"'):
            self.assertEqual([record()[key] for key in ("state", "epoch")], ["active", 4])

    async def test_former_owner_starts_after_accept_loss_without_touching_tables(self):
        earlier = shutil.copy(self.former.root / "journal.db", self.former.home)
        self.former.start()
        await self.former.publish(3, 3)
        self.former.kill()
        (self.former.root / "journal.db-wal").unlink()
        shutil.copy(earlier, self.former.root)
        self.deleted(self.restored(self.tables))
        left = sorted(self.tables.rglob("*"))
        self.assert_succeeds(self.former, "accept-loss", "--yes")
        self.former.start()
        self.assertEqual(sorted(self.tables.rglob("*")), left)
