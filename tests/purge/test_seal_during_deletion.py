"""A stream is deleted while a seal is blocked on the table's disk."""

import subprocess
import tempfile
from pathlib import Path

from support.lake_broker import LakeBroker, offsets_of, until
from support.lake_case import AsyncCase
from support.lake_commands import delete, undeclare


class SealDuringDeletionTests(AsyncCase):
    async def test_file_sealed_during_deletion_is_deleted_with_table(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        tables, library, held = home / "tables", home / "late_name.so", home / "held"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("late_name.c"), "-ldl"], check=True)
        with LakeBroker(stream=f'published = "file://{tables}"') as broker:
            await broker.publish(0, 3)
            broker.stop()
            declared, env = broker.config.read_text(), broker.env
            undeclare(broker)
            broker.env = env | {"LD_PRELOAD": str(library), "HELD": str(held)}
            broker.start()
            await broker.publish(3, 3)
            until(held.exists, "no file was sealed")
            delete(broker, "t")
            self.assertEqual(list(tables.rglob("*.parquet")), [])
            broker.stop()
            broker.config.write_text(declared)
            broker.env = env
            broker.start()
            await broker.publish(0, 2)
            broker.stop()
            self.assertEqual(offsets_of(tables / "t/t"), [1, 2])
