"""A limit on threads, which the libraries would meet with a panic."""

import os
import subprocess
import unittest

from broker import A, Broker, Case, StartFailed, eventually, http, rows, stream
from test_places import BRISK

# A user that has no other process, with the files of root and without the rights that lift the limit.
ALONE = ["setpriv", "--ruid", str(2_000_000 + os.getpid()), "--bounding-set=-sys_resource,-sys_admin"]


class Threads(Case):
    async def with_the_least_room(self) -> Broker:
        """The first broker that starts as the limit is raised; all before it have to be refused."""
        for most in range(1, 40):
            core = str(min(os.sched_getaffinity(0)))
            broker = Broker(stream("r", A), prefix=["prlimit", f"--nproc={most}", *ALONE], args=["--cores", core])
            broker.config["maintenance"] = BRISK
            self.addAsyncCleanup(broker.__aexit__)
            try:
                await broker.start()
                return broker
            except StartFailed as refusal:
                self.assertRegex(str(refusal), r"(?s)^exited 1: .*raise the limit on processes")
                self.assertFalse(broker.root.exists(), f"with {most} threads")
        self.fail("it never starts")

    async def test_a_broker_is_refused_before_it_begins_or_can_do_its_work(self):
        if os.getuid() != 0 or subprocess.run([*ALONE, "true"], capture_output=True).returncode != 0:
            raise unittest.SkipTest("needs root, to be another user")
        broker = await self.with_the_least_room()
        await broker.publish("r", rows(1, 3))
        await eventually(lambda: list(broker.root.glob("**/metadata/00001-*")), "the rows in their table")
        self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"other"}')).code, 201)
        await broker.stop()
        self.assertNotIn("panick", broker.log_path.read_text())
