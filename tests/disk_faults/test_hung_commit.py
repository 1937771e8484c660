"""A commit that hangs or fails makes the broker unready."""

import asyncio
import json
import tempfile
from pathlib import Path

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, http, row, stream
from support.faulty_disk import FaultyDisk


class HungCommit(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.disk = FaultyDisk(Path(self.enterContext(tempfile.TemporaryDirectory())))
        self.broker = await self.enterAsyncContext(Broker(stream("r", A), prefix=self.disk.prefix))
        await self.broker.publish("r", row(0))

    async def wait_for_readiness(self, code: int) -> str:
        """Returns the status that comes with the code."""
        async with asyncio.timeout(TIMEOUT_S):
            while (answer := await http(self.broker.port, "GET", "/readyz")).code != code:
                await asyncio.sleep(0.2)
        return json.loads(answer.text)["status"]

    async def test_broker_is_unready_until_the_disk_answers(self):
        await self.wait_for_readiness(200)
        self.disk.fail("hung_syncs")
        published = asyncio.create_task(self.broker.publish("r", row(1)))
        self.assertEqual((await self.wait_for_readiness(503), published.done()), ("commit_stalled", False))
        self.assertEqual((await http(self.broker.port, "GET", "/healthz")).code, 200)
        self.disk.heal()
        self.assertIn("ok", (await published)[0])
        await self.wait_for_readiness(200)

    async def test_broker_is_unready_while_commits_fail_and_recovers_without_rows(self):
        await self.wait_for_readiness(200)
        self.disk.fail("failing_writes")
        self.assertEqual((await self.broker.publish("r", row(1)))[0]["error"], "commit_failed")
        self.assertEqual(await self.wait_for_readiness(503), "commit_failing")
        self.disk.heal()
        await self.wait_for_readiness(200)
        self.assertEqual(await self.broker.publish("r", row(1)), [{"ok": [2]}])
