"""Where the threads of a broker may run that has a policy, an issuer, TLS and a registry."""

import contextlib
import os
import ssl
import unittest
from pathlib import Path

from broker import TWO_CORES, eventually
from certificates import certificate
from guarded import REGISTRY, Guarded, answers, basic, codes, upgrade

ALLOWED = sorted(os.sched_getaffinity(0))


@unittest.skipIf(len(ALLOWED) < 2, "needs two cores")
class Cores(Guarded):
    settings = REGISTRY
    policy = '[limits]\nthreads = 1\n[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "jwks.json"\ngrants = "*"\n'

    def more_args(self) -> list[str]:
        self.cert, key = certificate(self.broker.home, "server")
        # As on a machine that has no core to spare, whatever this one has.
        return [*TWO_CORES, "--background-cores", str(ALLOWED[1]), "--tls-cert", str(self.cert), "--tls-key", str(key)]

    def threads(self) -> list[tuple[str, set[int], int]]:
        """Name, cores and policy of all but the first, which only waits."""
        found, process = [], self.broker.process.pid
        for task in Path(f"/proc/{process}/task").iterdir():
            # It may have ended meanwhile.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (thread := int(task.name)) != process:
                    found.append(((task / "comm").read_text().strip(), os.sched_getaffinity(thread), os.sched_getscheduler(thread)))
        return found

    async def test_nothing_works_on_the_core_of_a_shard_but_the_shard(self):
        await self.broker.ready()
        how = {"ssl": ssl.create_default_context(cafile=self.cert), "server_hostname": "localhost"}
        self.assertEqual(codes(await answers(self.port, upgrade("/r", basic()), **how)), [101])
        # Or the first look of the thread for credentials might open the pipe, before there is one that reloads.
        await eventually(lambda: "keys of a token issuer cannot be read" in self.log(), "the keys are not looked for")
        await self.hold_a_reload()

        def beside_the_shard() -> set[str]:
            return {name for name, cores, _ in self.threads() if ALLOWED[0] in cores}

        # These only wait: one for signals, and a second one with the shard's name that its executor keeps and gives nothing to do.
        expected = {"shard-0", "signals"}
        # A thread that has begun names itself, and then it goes where it belongs. What is wrong is told below.
        with contextlib.suppress(AssertionError):
            await eventually(lambda: beside_the_shard() <= expected, "others")
        self.assertEqual(beside_the_shard() - expected, set())
        policies = {name: policy for name, _, policy in self.threads()}
        self.assertEqual([policies["auth-0"], policies["reload"]], [os.SCHED_BATCH] * 2)
