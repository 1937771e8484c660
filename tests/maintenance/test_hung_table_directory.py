"""The broker stays responsive while system calls on a table directory hang."""

import shutil
import subprocess
import tempfile
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from support.batch_api_client import Api
from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase


def shows_hang(metrics: dict[str, float]) -> bool:
    stalled = metrics.get("streamcast_stream_unpublished_rows"), metrics.get("streamcast_stream_published_end_offset")
    return stalled == (3, 4) or metrics.get("streamcast_failed_streams") == 1


class HungTableDirectoryTests(AsyncCase):
    @contextmanager
    def hanging(self, broker: LakeBroker, *directories: Path):
        """Makes the broker's statx calls on `directories` hang. Yields a function that waits until each directory has a hung call."""
        calls = broker.home / "calls"
        calls.touch()
        if not shutil.which("strace"):
            self.skipTest("needs strace")
        delay = *(f"--trace-path={each}" for each in directories), "-e", "trace=statx", "-e", "inject=statx:delay_enter=600s"
        with subprocess.Popen(["strace", "-f", "-o", calls, "-p", str(broker.process.pid), *delay], stderr=subprocess.PIPE) as tracer:
            try:
                if b"attached" not in tracer.stderr.readline():
                    self.skipTest("the broker cannot be traced")
                yield lambda: until(lambda: all(str(each) in calls.read_text() for each in directories), "the table directory was not accessed")
            finally:
                tracer.kill()

    async def test_hang_is_visible_in_metrics(self):
        """Rows stay unpublished while the published end offset stalls. The age metric need not show the hang."""
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(stream=f'published = "file://{far}"') as broker:
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            with self.hanging(broker, far / "t") as wait_for_access:
                await broker.publish(3, 3)
                wait_for_access()
                # On a busy machine, the stream may already be out of service, which has its own metric.
                until(lambda: shows_hang(broker.metrics()), "no metric shows the hang")

    async def test_blocked_deletions_do_not_block_stream_creation(self):
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(stream=f'published = "file://{far}"') as broker, closing(Api(broker.port)) as api:
            for name in "abcd":
                self.assertEqual(api.create(name).status, 201)
            with self.hanging(broker, far / "t") as wait_for_access:
                await broker.publish(0, 3)
                wait_for_access()
                for name in "abcd":
                    self.assertEqual(api.call("DELETE", f"/v1/streams/{name}", None, {}).status, 202)
                self.assertEqual(api.create("e").status, 201)

    async def test_blocked_retention_changes_do_not_block_stream_creation(self):
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        published_setting = f'published = "file://{far}"\n'
        others = "".join(f'[[stream]]\nname = "{name}"\ndurable = true\n{published_setting}' for name in "uvw")
        with LakeBroker(stream=published_setting + others) as broker, closing(Api(broker.port)) as api:
            with self.hanging(broker, *(far / name for name in "tuvw")) as wait_for_access:
                for name in "tuvw":
                    peer = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port)))
                    peer.request("PUT", f"/v1/streams/{name}/retention", '{"maxAgeS": 9999}')
                wait_for_access()
                self.assertEqual(api.create("e").status, 201)
