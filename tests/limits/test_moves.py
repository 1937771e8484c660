"""Tables in the data root, which name their files by one path while the root has got another, or is another by now."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

from broker import A, Broker, Case, eventually, row, rows, stream
from test_places import WIDER, schema_file


def move_and_link(broker: Broker) -> None:
    broker.root.symlink_to(broker.root.rename(broker.home / "disk"))


def in_catalog(broker: Broker, sql: str) -> list:
    with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
        return catalog.execute(sql).fetchall()


def published(broker: Broker) -> list[int]:
    """The ids in all tables of `r`, as PyIceberg reads them."""
    from pyiceberg.table import StaticTable

    document, found = json.loads((broker.root / "r/r.metadata.json").read_text()), []
    for log in *document["sealed_logs"], document["live_log"]:
        hint = Path(log["published"].removeprefix("file://"), log["name"], "metadata/version-hint.text")
        if hint.exists():
            table = StaticTable.from_metadata(f"{hint.parent}/{hint.read_text().strip()}.metadata.json")
            found += table.scan().to_arrow().column("id").to_pylist()
    return sorted(found)


class Moves(Case):
    async def with_rows(self) -> Broker:
        """A broker that has stopped, with three rows in the table of `r`, which its configuration does not name."""
        broker = await self.enterAsyncContext(Broker(stream("r", A)))
        await broker.publish("r", rows(1, 3))
        await broker.stop()
        broker.tool("flush", "r")
        broker.config["streams"] = []
        return broker

    async def test_behind_a_link_no_file_of_a_table_is_taken_for_a_copy(self):
        for verb in "migrate", "retire", "flush":
            with self.subTest(verb):
                broker = await self.with_rows()
                move_and_link(broker)
                broker.tool(verb, "r", *{"migrate": ["--schema", schema_file(broker, WIDER)], "flush": ["--evict"]}.get(verb, []))
                broker.tool("maintain")
                self.assertEqual(in_catalog(broker, "SELECT uri FROM trash"), [])
                self.assertEqual(published(broker), [1, 2, 3])

    async def test_files_that_were_sealed_before_a_move_are_published_where_they_are(self):
        broker = Broker(stream("r", A))
        broker.config["maintenance"] = {"flush_every": 0.1, "publish_every": 3600}
        async with broker:
            await broker.publish("r", row(1))
            await eventually(lambda: in_catalog(broker, "SELECT uri FROM files"), "a sealed file")
            broker.kill()
            old, broker.root = broker.root, broker.root.rename(broker.home / "disk")
            broker.tool("flush", "r")
            self.assertEqual((published(broker), old.exists()), ([1], False))
