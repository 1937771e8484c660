"""Behaviour at the thread limit (RLIMIT_NPROC), where libraries would panic, and per-thread malloc arenas."""

import json
import os
import resource
import signal
import subprocess
import time
import unittest
from pathlib import Path
from unittest import mock

from support.broker import ADAPTER, TIMEOUT_S, TWO_CORES, A, AsyncTestCase, Broker, StartFailed, eventually, http, rows, stream
from support.cli_case import declare
from support.control_api import try_control
from support.disk_faults import create
from support.paused_threads import names_of_threads
from support.table_fixtures import FAST_MAINTENANCE

# A user id with no other processes.
USER = 2_000_000 + os.getpid()
# Runs as `USER` with root's file access but without the capabilities that bypass the limit.
ALONE = ["setpriv", "--ruid", str(USER), "--bounding-set=-sys_resource,-sys_admin"]
# Runs as a user that is subject to the limit, can access the test's files, and can set the limit on its own processes.
BOUND = [] if os.getuid() else ["setpriv", f"--reuid={USER}", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]

#: Size and alignment of a glibc arena's address range.
ARENA_BYTES = 64 << 20
#: glibc's default arena limit. Above nine cores it is enough for all threads in these tests.
USUAL_ARENAS = 8 * os.cpu_count()


def bound(*streams: dict, **settings) -> Broker:
    if subprocess.run([*BOUND, "true"], capture_output=True).returncode != 0:
        raise unittest.SkipTest("root cannot become another user")
    return Broker(*streams, prefix=BOUND, **settings)


def limit(broker: Broker, most: int = resource.getrlimit(resource.RLIMIT_NPROC)[0]) -> None:
    """Sets RLIMIT_NPROC of the broker, or restores it when `most` is omitted."""
    subprocess.run([*BOUND, "prlimit", f"--pid={broker.process.pid}", f"--nproc={most}:"], check=True)


def arenas(broker: Broker) -> int:
    """Counts malloc arenas: the main arena plus those with their own mapping."""
    maps = [line.split() for line in Path(f"/proc/{broker.process.pid}/maps").read_text().splitlines()]
    return 1 + sum(len(it) == 5 and it[1] == "rw-p" and int(it[0].split("-")[0], 16) % ARENA_BYTES == 0 for it in maps)


@unittest.skipUnless(resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY, "needs `ulimit -v unlimited`")
class MallocArenas(AsyncTestCase):
    async def counted(self, *prefix: str) -> tuple[int, int]:
        """Returns the thread and arena counts of a broker with the maximum number of reader threads."""
        prefix = ("env", "-u", "MALLOC_ARENA_MAX", "-u", "GLIBC_TUNABLES", *prefix)
        async with Broker(stream("r", A), prefix=prefix, args=TWO_CORES, reader_threads=64) as broker:
            await broker.publish("r", rows(1, 3))
            # A thread gets its name and arena when it first runs, and startup does not wait for that.
            await eventually(lambda: sum(name.startswith("sc-reader") for name in names_of_threads(broker).values()) == 64, "the reader threads did not start")
            # Exclude short-lived pool threads and io_uring kernel workers.
            long_lived = [name for name in names_of_threads(broker).values() if not name.startswith(("sc-lake", "http", "iou-"))]
            return len(long_lived), arenas(broker)

    async def test_each_thread_has_its_own_arena(self):
        threads, found = await self.counted()
        self.assertGreaterEqual(found, threads)

    async def test_arena_limit_set_in_the_environment_is_respected(self):
        for setting in "MALLOC_ARENA_MAX=2", "GLIBC_TUNABLES=glibc.malloc.arena_max=2":
            self.assertLess((await self.counted(setting))[1], 8, setting)

    async def test_arena_count_is_capped_under_an_address_space_limit(self):
        # Allow for a few unrelated mappings that are aligned by chance.
        self.assertLessEqual((await self.counted("prlimit", f"--as={1 << 40}"))[1], USUAL_ARENAS + 3)
        # Arenas leave most of the address space to stacks and large allocations.
        self.assertLessEqual((await self.counted("prlimit", f"--as={32 * ARENA_BYTES}"))[1], 8 + 3)


class ThreadLimit(AsyncTestCase):
    async def start_with_fewest_threads(self) -> Broker:
        """Raises the thread limit until a broker starts, and returns it. All earlier attempts must fail cleanly."""
        for most in range(1, 40):
            core = str(min(os.sched_getaffinity(0)))
            broker = Broker(stream("r", A), prefix=["prlimit", f"--nproc={most}", *ALONE], args=["--cores", core])
            broker.config["maintenance"] = FAST_MAINTENANCE
            self.addAsyncCleanup(broker.__aexit__)
            try:
                await broker.start()
                return broker
            except StartFailed as refusal:
                self.assertRegex(str(refusal), r"(?s)^exited 1: .*\[thread_limit\]")
                self.assertFalse(broker.root.exists(), f"with {most} threads")
        self.fail("the broker never started")

    async def test_broker_either_refuses_to_start_or_works_fully(self):
        if os.getuid() != 0 or subprocess.run([*ALONE, "true"], capture_output=True).returncode != 0:
            raise unittest.SkipTest("needs root, to be another user")
        broker = await self.start_with_fewest_threads()
        await broker.publish("r", rows(1, 3))
        await eventually(lambda: list(broker.root.glob("**/metadata/00001-*")), "the rows were not published")
        self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"other"}')).code, 201)
        await broker.stop()
        self.assertNotIn("panick", broker.log_path.read_text())
        # CLI commands report the same error. Resolving a host name needs a thread.
        for most, *args in (
            (1, "publish", "ws://localhost:1/r"),
            (2, "subscribe", "ws://localhost:1/r"),
            (1, "streams", "--url", "http://localhost:1"),
            (1, "show", "r", "--root", broker.root),
            (2, "flush", "r", "--root", broker.root),
        ):
            with self.subTest(args[0]):
                line = ["prlimit", f"--nproc={most}", *ALONE, ADAPTER.program(), *args]
                ended = subprocess.run(line, input="", capture_output=True, text=True, timeout=TIMEOUT_S)
                self.assertRegex(ended.stderr, r"\Aerror: cannot spawn a thread: .*\[thread_limit\]\nhelp: Raise the process limit.*\n\Z")
                self.assertEqual(ended.returncode, 1)

    async def test_request_rejected_for_lack_of_a_thread_has_no_effect_and_blocks_nothing(self):
        async with bound(registry={}) as broker:
            await eventually(lambda: "serving" in broker.log_path.read_text(), "startup did not finish")
            await eventually(lambda: not any(name.startswith("tokio") for name in names_of_threads(broker).values()), "the HTTP worker threads did not exit")
            limit(broker, 1)
            # More requests than may be in progress at once.
            for _ in range(5):
                self.assertEqual(await create(broker, "s"), 503)
            self.assertEqual((await http(broker.port, "GET", "/control/v1/operations/none")).code, 503)
            limit(broker)
            self.assertEqual(await create(broker, "other"), 201)
            self.assertEqual(await create(broker, "s"), 201)

    async def test_issuer_dns_lookup_without_a_thread_does_not_crash_the_broker(self):
        broker = bound()
        policy = broker.home / "policy.toml"
        policy.write_text('[[issuer]]\nissuer = "i"\naudience = "a"\njwks_url = "https://localhost:1/"\ngrants = "*"\n')
        broker.adapter.args += ["--policy", str(policy)]
        async with broker:
            read_log = broker.log_path.read_text
            await eventually(lambda: "serving" in read_log(), "startup did not finish")
            limit(broker, 1)
            broker.signal(signal.SIGHUP)
            await eventually(lambda: "policy reloaded" in read_log() or broker.process.poll() is not None, "the policy was not reloaded")
            self.assertIsNone(broker.process.poll(), read_log())

    async def serving(self, spare_threads: int, before=None, **settings) -> tuple[Broker, str]:
        """Asks a broker to serve `x` with capacity for only `spare_threads` more threads. Returns the broker and its log output afterwards."""
        broker = bound(**{"registry.profiles.local.revision": "1"}, **settings)
        broker.config["maintenance"] = FAST_MAINTENANCE
        await self.enterAsyncContext(broker)
        read_log = broker.log_path.read_text
        await eventually(lambda: "serving" in read_log(), "startup did not finish")
        if before:
            await before(broker)
        earlier = len(read_log())
        self.assertEqual((await declare(broker, "x", A)).code, 202)
        # Retry: the HTTP worker thread may have exited in between, or the declaration may still be pending.
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            await http(broker.port, "GET", "/control/v1/streams/x")
            limit(broker, len(names_of_threads(broker)) + spare_threads)
            if try_control(broker.port, "serve", "x", "--no-wait"):
                break
            self.assertLess(time.monotonic(), deadline, read_log())
            limit(broker)

        def has_registry() -> bool:
            return "registry" in names_of_threads(broker).values()

        await eventually(lambda: "stream started" in read_log()[earlier:] or "control operation failed" in read_log() or not has_registry(), "the operation neither succeeded nor failed")
        self.assertTrue(has_registry(), read_log())
        return broker, read_log()

    async def test_maintenance_works_without_spawning_a_thread(self):
        broker, read_log = await self.serving(spare_threads=0)
        self.assertIn("stream started", read_log)
        limit(broker, 1)
        await broker.publish("x", rows(1, 3))
        self.assertEqual(await broker.stop(), 0)
        self.assertTrue(list(broker.root.glob("**/metadata/00001-*")), "the rows were not published")

    async def test_cleanup_without_a_thread_fails_only_the_recreation_of_that_stream(self):
        async def delete(broker: Broker) -> None:
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "x", "schema": A}).encode())).code, 201)
            await broker.publish("x", rows(1, 3))
            await eventually(lambda: list(broker.root.glob("x/**/metadata/00001-*")), "the rows were not published")
            # A file blocks the directory for deleted streams.
            (broker.root / ".deleted").touch()
            self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/x")).code, 202)
            await eventually(lambda: "cannot purge deleted stream" in broker.log_path.read_text(), "the cleanup was not attempted")

        broker, read_log = await self.serving(spare_threads=0, before=delete)
        self.assertIn("control operation failed", read_log)
        self.assertEqual((await http(broker.port, "GET", "/healthz")).code, 200)

    async def test_bucket_dns_lookup_without_a_thread_fails_only_the_operation(self):
        self.enterContext(mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b"))
        # Leave one spare thread for the object store client.
        _, read_log = await self.serving(spare_threads=1, **{"registry.profiles.local.published": "s3://bucket/p", "s3.endpoint": "http://localhost:1"})
        self.assertIn("control operation failed", read_log)
