"""The manifest of a stream is away or damaged while a finished log is purged, and comes back."""

import asyncio

import streamcast
from served import EAGER, PATIENCE, Served, until
from test_mover import Case
from test_older import call, command, is_purged, ways_to_end


class LostManifest(Case):
    async def test_readers_do_not_take_the_purged_log_for_short(self):
        await self.purged_without(is_damaged=False)

    async def test_a_damaged_one_replaces_no_copy_and_holds_up_no_purge(self):
        await self.purged_without(is_damaged=True)

    async def purged_without(self, is_damaged: bool) -> None:
        with Served(lake=EAGER + ", snapshot_retention_s = 1") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, *ways_to_end(broker)["migrate"]).returncode, 0)
            broker.config.write_text(broker.config.read_text().replace('"note":', '"note":{"type":["string","null"]},"more":'))
            manifest = max((broker.root / "t/t.metadata").glob("*.manifest.parquet"))
            away = manifest.rename(broker.home / "away")
            if is_damaged:
                manifest.touch()
            broker.start()
            self.assertEqual((broker.root / "t/t.manifest.parquet").read_bytes(), away.read_bytes())
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            await asyncio.to_thread(until, lambda: is_purged(broker), "it is not purged")
            broker.stop()
            away.rename(manifest)
            broker.start()
            async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t", offset=1, catch_up=True) as rows:
                self.assertEqual([(await asyncio.wait_for(rows.recv(), PATIENCE))[0] for _ in range(2)], [1, 3])
