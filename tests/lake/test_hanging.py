"""A directory for tables that does not answer."""

import shutil
import subprocess
import tempfile
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from api import Api
from served import Served, until
from test_mover import Case


class Hanging(Case):
    @contextmanager
    def hanging(self, broker: Served, *directories: Path):
        """Meanwhile nobody who asks for these gets an answer. Gives a function that waits until all of them were asked for."""
        calls = broker.home / "calls"
        calls.touch()
        if not shutil.which("strace"):
            self.skipTest("needs strace")
        delay = *(f"--trace-path={each}" for each in directories), "-e", "trace=statx", "-e", "inject=statx:delay_enter=600s"
        with subprocess.Popen(["strace", "-f", "-o", calls, "-p", str(broker.process.pid), *delay], stderr=subprocess.PIPE) as tracer:
            try:
                if b"attached" not in tracer.stderr.readline():
                    self.skipTest("the broker cannot be traced")
                yield lambda: until(lambda: all(str(each) in calls.read_text() for each in directories), "nobody asks the directory")
            finally:
                tracer.kill()

    async def test_the_figures_of_the_alert_tell_of_it(self):
        """Rows that are not published, and an end that stands still (operations.md). Their age need not tell."""
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with Served(stream=f'published = "file://{far}"') as broker:
            await broker.publish(0, 3)
            await broker.comes_to("published", 4)
            with self.hanging(broker, far / "t") as until_asked:
                await broker.publish(3, 3)
                until_asked()
                await broker.publish(6, 3)
                until(lambda: broker.metrics()["streamcast_stream_unpublished_rows"] == 6, "the rows are not counted")
                self.assertEqual(broker.metrics()["streamcast_stream_published_end_offset"], 4)

    async def test_deletions_that_wait_for_it_keep_no_stream_from_being_created(self):
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with Served(stream=f'published = "file://{far}"') as broker, closing(Api(broker.port)) as api:
            for name in "abcd":
                self.assertEqual(api.create(name).status, 201)
            with self.hanging(broker, far / "t") as until_asked:
                await broker.publish(0, 3)
                until_asked()
                for name in "abcd":
                    self.assertEqual(api.call("DELETE", f"/v1/streams/{name}", None, {}).status, 202)
                self.assertEqual(api.create("e").status, 201)

    async def test_retentions_that_wait_for_it_keep_no_stream_from_being_created(self):
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        there = f'published = "file://{far}"\n'
        others = "".join(f'[[stream]]\nname = "{name}"\ndurable = true\n{there}' for name in "uvw")
        with Served(stream=there + others) as broker, closing(Api(broker.port)) as api:
            with self.hanging(broker, *(far / name for name in "tuvw")) as until_asked:
                for name in "tuvw":
                    peer = self.enterContext(closing(HTTPConnection("127.0.0.1", broker.port)))
                    peer.request("PUT", f"/v1/streams/{name}/retention", '{"maxAgeS": 9999}')
                until_asked()
                self.assertEqual(api.create("e").status, 201)
