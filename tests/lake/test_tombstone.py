"""What stays of a restored stream that is deleted, for those who have followed the advice of its errors or come back to it."""

import shutil
import tempfile
from pathlib import Path

from served import Served
from test_older import Ended, delete, undeclare


class Tombstone(Ended):
    async def asyncSetUp(self):
        """`former` has published three rows, and is stopped."""
        await super().asyncSetUp()
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.former = self.enterContext(Served(stream=f'published = "file://{self.tables}"'))
        await self.former.publish(0, 3)
        self.former.stop()
        undeclare(self.former)

    def restored(self, published: Path) -> Served:
        heir = Served()
        self.addCleanup(heir.__exit__, None)
        undeclare(heir)
        self.done(heir, "restore", "t", "--published", f"file://{published}")
        return heir

    def deleted(self, broker: Served) -> None:
        broker.start()
        delete(broker, "t")
        broker.stop()

    def tombstones(self) -> list[str]:
        return [path.read_text() for path in self.tables.glob("t/.deleted-*")]

    async def test_a_former_data_root_that_has_lost_commits_starts_again(self):
        earlier = shutil.copy(self.former.root / "journal.db", self.former.home)
        self.former.start()
        await self.former.publish(3, 3)
        self.former.kill()
        (self.former.root / "journal.db-wal").unlink()
        shutil.copy(earlier, self.former.root)
        self.deleted(self.restored(self.tables))
        left = sorted(self.tables.rglob("*"))
        self.done(self.former, "accept-loss")
        self.former.start()
        self.assertEqual(sorted(self.tables.rglob("*")), left)

    async def test_it_names_the_last_owner_until_the_stream_is_restored_once_more(self):
        second = self.restored(self.tables)
        third = self.restored(self.tables)
        self.deleted(third)
        self.deleted(second)
        self.assertEqual([str(third.root) in text for text in self.tombstones()], [True])
        self.restored(self.former.root)
        self.assertEqual(self.tombstones(), [])
