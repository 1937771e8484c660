"""A commit that hangs makes the broker unready."""

import asyncio
import json
import shutil
import subprocess

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, http, row, stream


class HungCommit(AsyncTestCase):
    async def test_broker_is_unready_until_the_disk_answers(self):
        if not shutil.which("strace"):
            self.skipTest("needs strace")
        broker = await self.enterAsyncContext(Broker(stream("r", A)))
        await broker.publish("r", row(0))
        hang = "-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_enter=600s"
        with subprocess.Popen(["strace", "-f", "-o", "/dev/null", "-p", str(broker.process.pid), *hang], stderr=subprocess.PIPE) as tracer:
            try:
                if b"attached" not in tracer.stderr.readline():
                    self.skipTest("the broker cannot be traced")
                published = asyncio.create_task(broker.publish("r", row(1)))
                async with asyncio.timeout(TIMEOUT_S):
                    while (answer := await http(broker.port, "GET", "/readyz")).code == 200:
                        await asyncio.sleep(0.2)
                self.assertEqual((answer.code, json.loads(answer.text), published.done()), (503, {"status": "commit_stalled"}, False))
                self.assertEqual((await http(broker.port, "GET", "/healthz")).code, 200)
            finally:
                tracer.kill()
        self.assertIn("ok", (await published)[0])
        self.assertEqual((await http(broker.port, "GET", "/readyz")).code, 200)
