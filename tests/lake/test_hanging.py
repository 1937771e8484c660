"""A directory for tables that does not answer."""

import shutil
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

from api import Api
from served import Served, until
from test_mover import Case


class Hanging(Case):
    async def test_deletions_that_wait_for_it_keep_no_stream_from_being_created(self):
        far = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with Served(stream=f'published = "file://{far}"') as broker, closing(Api(broker.port)) as api:
            for name in "abcd":
                self.assertEqual(api.create(name).status, 201)
            calls = broker.home / "calls"
            calls.touch()
            if not shutil.which("strace"):
                self.skipTest("needs strace")
            delay = "-P", far / "t", "-e", "trace=statx", "-e", "inject=statx:delay_enter=600s"
            with subprocess.Popen(["strace", "-f", "-o", calls, "-p", str(broker.process.pid), *delay], stderr=subprocess.PIPE) as tracer:
                try:
                    if b"attached" not in tracer.stderr.readline():
                        self.skipTest("the broker cannot be traced")
                    await broker.publish(0, 3)
                    until(lambda: "statx" in calls.read_text(), "nobody asks the directory")
                    for name in "abcd":
                        self.assertEqual(api.call("DELETE", f"/v1/streams/{name}", None, {}).status, 202)
                    self.assertEqual(api.create("e").status, 201)
                finally:
                    tracer.kill()
