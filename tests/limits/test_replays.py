"""What replays from files keep in memory between their pages (docs/storage.md, "Limits")."""

import asyncio
import json
import unittest

from broker import A, PATIENCE_S, Broker, Case, row, rows, stream

WIDE_ROWS, WIDTH, REPLAYS = 40, 900_000, 40


class FromFiles(Case):
    async def test_wide_rows_among_many_narrow_ones_are_not_kept_for_every_replay(self):
        """As many are decoded at a time as if all were of the same width."""
        async with Broker(stream("r", A)) as broker:
            wide = [row(i, "x" * WIDTH) for i in range(WIDE_ROWS)]
            await broker.publish("r", *wide, *[rows(WIDE_ROWS, 1000)] * 90)
            self.assertEqual(await broker.stop(), 0)
            one_file = broker.home / "one-file.toml"
            one_file.write_text(f"[lake]\ntarget_seal_bytes = {64 << 20}\n")
            broker.tool("flush", "r", "--config", str(one_file))
            await broker.start()
            before = broker.resident_bytes()
            async with asyncio.timeout(4 * PATIENCE_S):
                for _ in range(REPLAYS):
                    peer, _ = await broker.attach("r", "?offset=1", receive_buffer=4096)
                    await peer.first()
                    peer.abort()
                self.assertLess(broker.resident_bytes() - before, 1 << 30)
                # There is no room for this one.
                peer, _ = await broker.attach("r", "?offset=2")
                for wanted in range(2, 1000):
                    offset, _, got = json.loads(await peer.first())
                    self.assertEqual((offset, got["id"], len(got["name"] or "")), (wanted, wanted - 1, WIDTH * (wanted <= WIDE_ROWS)))


if __name__ == "__main__":
    unittest.main()
