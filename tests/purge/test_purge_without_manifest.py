"""A finished log is purged while the stream's manifest file is missing or corrupt; the file is put back afterwards."""

import asyncio

import streamcast

from support.broker import TIMEOUT_S
from support.lake_broker import EAGER, LakeBroker, until
from support.lake_case import AsyncCase
from support.lake_commands import call, command, is_purged, log_ending_commands


class MissingStreamManifestTests(AsyncCase):
    async def test_catch_up_reads_log_purged_while_manifest_was_missing(self):
        await self.purged_without(is_damaged=False)

    async def test_corrupt_manifest_is_not_copied_and_does_not_block_purge(self):
        await self.purged_without(is_damaged=True)

    async def purged_without(self, is_damaged: bool) -> None:
        with LakeBroker(lake=EAGER + ", snapshot_retention_s = 1") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, *log_ending_commands(broker)["migrate"]).returncode, 0)
            broker.config.write_text(broker.config.read_text().replace('"note":', '"note":{"type":["string","null"]},"more":'))
            manifest = max((broker.root / "t/t.metadata").glob("*.manifest.parquet"))
            moved = manifest.rename(broker.home / "away")
            if is_damaged:
                manifest.touch()
            broker.start()
            self.assertEqual((broker.root / "t/t.manifest.parquet").read_bytes(), moved.read_bytes())
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            await asyncio.to_thread(until, lambda: is_purged(broker), "the erasure was not purged")
            broker.stop()
            moved.rename(manifest)
            broker.start()
            async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t", offset=1, catch_up=True) as rows:
                self.assertEqual([(await asyncio.wait_for(rows.recv(), TIMEOUT_S))[0] for _ in range(2)], [1, 3])
