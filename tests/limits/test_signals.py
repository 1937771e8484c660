"""A command ends when it is asked to, and says what it has done, whatever has become of its outputs."""

import asyncio
import os
import signal
import unittest

from broker import A, Broker, eventually, rows, stream
from test_commands import Commands, lines


class Outputs(Commands):
    def full_pipe(self) -> int:
        out, into = os.pipe()
        self.addCleanup(os.close, out)
        self.addCleanup(os.close, into)
        os.set_blocking(into, False)
        with self.assertRaises(BlockingIOError):
            for _ in range(1 << 16):
                os.write(into, bytes(4096))
        os.set_blocking(into, True)
        return into

    async def ends(self, process, number: int, code: int) -> None:
        def is_listening() -> bool:
            with open(f"/proc/{process.pid}/status") as status:
                return int(status.read().split("SigCgt:")[1].split()[0], 16) >> (number - 1) & 1

        await eventually(is_listening, "it takes the signal")
        process.send_signal(number)
        self.assertEqual(await asyncio.wait_for(process.wait(), 30), code)

    async def test_nobody_reads_them(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            uri, full = f"ws://127.0.0.1:{broker.port}/r", self.full_pipe()
            await self.ends(await self.begin("publish", uri, stderr=full), signal.SIGTERM, 130)
            await self.ends(await self.begin("demo", "--listen", "127.0.0.1:0", stdout=full), signal.SIGTERM, 0)

    async def test_the_end_of_the_terminal_is_an_interruption(self):
        async with Broker(stream("r", A)) as broker:
            publisher = await self.begin("publish", f"ws://127.0.0.1:{broker.port}/r", prefix=("env", "--default-signal=HUP"))
            await self.ends(publisher, signal.SIGHUP, 130)

    async def test_a_load_tells_of_its_rows_where_its_output_takes_nothing(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            (broker.home / "rows.ndjson").write_bytes(lines(2))
            with open("/dev/full", "w") as full:
                told = await self.command("ingest", "r", broker.home / "rows.ndjson", "--root", broker.root, stdout=full, code=4)
            self.assertIn("2 rows loaded", told)


if __name__ == "__main__":
    unittest.main()
