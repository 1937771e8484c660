"""CPU affinity of all threads in a broker with a policy, a token issuer, TLS and a registry."""

import contextlib
import os
import ssl
import unittest
from pathlib import Path

from security.auth_fixtures import REGISTRY, AuthTestCase, answers, basic, codes, upgrade
from support.broker import TWO_CORES, eventually
from support.certificates import certificate

ALLOWED = sorted(os.sched_getaffinity(0))


@unittest.skipIf(len(ALLOWED) < 2, "needs two cores")
class AuthThreadAffinity(AuthTestCase):
    settings = REGISTRY
    policy = '[limits]\nthreads = 1\n[[issuer]]\nissuer = "i"\naudience = "a"\njwks_file = "jwks.json"\ngrants = "*"\n'

    def more_args(self) -> list[str]:
        self.cert, key = certificate(self.broker.home, "server")
        # Behave like a machine without spare cores, whatever this one has.
        return [*TWO_CORES, "--background-cores", str(ALLOWED[1]), "--tls-cert", str(self.cert), "--tls-key", str(key)]

    def threads(self) -> list[tuple[str, set[int], int]]:
        """Returns the name, affinity and scheduling policy of every thread except the idle main thread."""
        found, process = [], self.broker.process.pid
        for task in Path(f"/proc/{process}/task").iterdir():
            # The thread may have exited.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if (thread := int(task.name)) != process:
                    found.append(((task / "comm").read_text().strip(), os.sched_getaffinity(thread), os.sched_getscheduler(thread)))
        return found

    async def test_only_the_shard_runs_on_the_shard_core(self):
        await self.broker.ready()
        options = {"ssl": ssl.create_default_context(cafile=self.cert), "server_hostname": "localhost"}
        self.assertEqual(codes(await answers(self.port, upgrade("/r", basic()), **options)), [101])
        # Wait for the initial JWKS read, which could otherwise open the FIFO before the reload thread does.
        await eventually(lambda: "cannot load a token issuer's JWKS" in self.log(), "the JWKS load was not attempted")
        await self.hold_a_reload()

        def beside_the_shard() -> set[str]:
            return {name for name, cores, _ in self.threads() if ALLOWED[0] in cores}

        # Both extra threads are idle: the signal thread, and an executor helper that shares the shard's name.
        expected = {"shard-0", "signals"}
        # A new thread sets its name before its affinity, so wait. The assertion below reports any failure.
        with contextlib.suppress(AssertionError):
            await eventually(lambda: beside_the_shard() <= expected, "others")
        self.assertEqual(beside_the_shard() - expected, set())
        policies = {name: policy for name, _, policy in self.threads()}
        self.assertEqual([policies["auth-0"], policies["reload"]], [os.SCHED_BATCH] * 2)
