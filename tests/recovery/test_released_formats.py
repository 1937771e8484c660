"""Data roots and backups that earlier releases wrote open whole. `write_release_fixture.py` describes the archives."""

import json
import tarfile
from pathlib import Path

from admin.admin_case import AdminTestCase
from recovery.write_release_fixture import original_home
from support.broker import Broker, http

RELEASES = Path(__file__).parents[1] / "fixtures/releases"
NEW_ROW = '{"id":61,"symbol":"B","price":1.0}'


class ReleasedFormats(AdminTestCase):
    def unpack(self, release: str) -> Broker:
        broker = Broker()
        self.addAsyncCleanup(broker.__aexit__)
        with tarfile.open(RELEASES / f"{release}.tar.xz") as archive:
            archive.extraction_filter = lambda member, _: member
            archive.extractall(broker.home, numeric_owner=True)
        return broker

    def open_data_root(self, release: str) -> Broker:
        broker, link = self.unpack(release), original_home(release)
        link.unlink(missing_ok=True)
        link.symlink_to(broker.home)
        self.addCleanup(link.unlink)
        broker.root = broker.home / "data"
        return broker

    async def replay(self, broker: Broker, name: str) -> list:
        return [*map(json.loads, (await self.command("subscribe", broker.uri(name), "--offset", "earliest", "--until", "now")).splitlines())]

    async def assert_whole(self, broker: Broker, ids: list[int]) -> None:
        """Checks every way of reading against the release's own replay, before and after a new row is flushed."""
        expected = json.loads((broker.home / "replays.json").read_text())
        expected["trades"] = [expected["trades"][i - 1] for i in ids]
        await broker.start()
        self.assertEqual(await self.states(broker), {"trades": "active", "retired": "retired"})
        for name, rows in expected.items():
            self.assertEqual(await self.replay(broker, name), rows)
        self.assertEqual((await self.result(broker, "publishers", "trades"))["last_seq"], 60)

        await broker.publish("trades", NEW_ROW)
        await self.admin(broker, "flush", "trades")
        await broker.restart()
        *old, new = await self.replay(broker, "trades")
        self.assertEqual((old, new[0] > old[-1][0], new[2]["id"]), (expected["trades"], True, 61))
        queried = await self.admin(broker, "query", "SELECT id FROM trades ORDER BY id", "--format", "csv")
        self.assertEqual(queried.split()[1:], [*map(str, ids), "61"])
        await self.admin(broker, "backup", broker.home / "new-backup")
        await self.command("backup", "--verify", broker.home / "new-backup")

    async def assert_whole_with_settings(self, broker: Broker) -> None:
        await self.assert_whole(broker, [i for i in range(1, 61) if i not in (7, 55)])
        described = json.loads((await http(broker.port, "GET", "/v1/streams/trades")).text)
        self.assertEqual((described["key"], described["validator"]), (["symbol"], "entry.price >= 0.0"))

    async def test_data_root_of_d8403e38(self):
        await self.assert_whole(self.open_data_root("d8403e38"), list(range(1, 61)))

    async def test_data_root_of_d69ce44d(self):
        await self.assert_whole_with_settings(self.open_data_root("d69ce44d"))

    async def test_backup_of_d69ce44d(self):
        broker = self.unpack("d69ce44d")
        await self.command("backup", "--verify", broker.home / "backup")
        await self.command("restore", "--backup", broker.home / "backup", "--root", broker.root)
        await self.assert_whole_with_settings(broker)
