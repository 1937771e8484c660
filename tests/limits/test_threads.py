"""A limit on threads, which the libraries would meet with a panic. And what threads do not share."""

import json
import os
import resource
import signal
import subprocess
import time
import unittest
from pathlib import Path
from unittest import mock

from broker import A, ADAPTER, PATIENCE_S, TWO_CORES, Broker, Case, StartFailed, eventually, http, rows, stream
from test_commands import declare
from test_late_shard import names_of_threads
from test_places import BRISK
from test_unwritable import create

# A user that has no other process.
USER = 2_000_000 + os.getpid()
# That one, with the files of root and without the rights that lift the limit.
ALONE = ["setpriv", "--ruid", str(USER), "--bounding-set=-sys_resource,-sys_admin"]
# Somebody whom the limit binds, with the files of whoever runs the tests, and who may set it for the others of that name.
BOUND = [] if os.getuid() else ["setpriv", f"--reuid={USER}", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]

#: The size of the place that glibc takes for an arena, which begins at a multiple of it.
ARENA_BYTES = 64 << 20
#: How many it makes when left alone. Beyond nine cores that is enough for the threads of these tests.
USUAL_ARENAS = 8 * os.cpu_count()


def bound(*streams: dict, **settings) -> Broker:
    if subprocess.run([*BOUND, "true"], capture_output=True).returncode != 0:
        raise unittest.SkipTest("root cannot become another user")
    return Broker(*streams, prefix=BOUND, **settings)


def limit(broker: Broker, most: int = resource.getrlimit(resource.RLIMIT_NPROC)[0]) -> None:
    """Sets how many threads the user of such a broker may have, or puts that back."""
    subprocess.run([*BOUND, "prlimit", f"--pid={broker.process.pid}", f"--nproc={most}:"], check=True)


def arenas(broker: Broker) -> int:
    """How many the allocator has: the first, and those with a place of their own."""
    maps = [line.split() for line in Path(f"/proc/{broker.process.pid}/maps").read_text().splitlines()]
    return 1 + sum(len(it) == 5 and it[1] == "rw-p" and int(it[0].split("-")[0], 16) % ARENA_BYTES == 0 for it in maps)


@unittest.skipUnless(resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY, "needs `ulimit -v unlimited`")
class Arenas(Case):
    async def counted(self, *prefix: str) -> tuple[int, int]:
        """Threads and arenas of a broker with as many readers as it may have."""
        prefix = ("env", "-u", "MALLOC_ARENA_MAX", "-u", "GLIBC_TUNABLES", *prefix)
        async with Broker(stream("r", A), prefix=prefix, args=TWO_CORES, reader_threads=64) as broker:
            await broker.publish("r", rows(1, 3))
            # A thread takes its name and its arena when it first runs, for which no start waits.
            await eventually(lambda: sum(name.startswith("sc-reader") for name in names_of_threads(broker).values()) == 64, "no readers")
            # Those that come and go, and the kernel's, are not counted.
            lasting = [name for name in names_of_threads(broker).values() if not name.startswith(("sc-lake", "http", "iou-"))]
            return len(lasting), arenas(broker)

    async def test_no_thread_has_to_share_the_lock_of_its_arena(self):
        threads, found = await self.counted()
        self.assertGreaterEqual(found, threads)

    async def test_unless_the_operator_has_chosen_their_number(self):
        for setting in "MALLOC_ARENA_MAX=2", "GLIBC_TUNABLES=glibc.malloc.arena_max=2":
            self.assertLess((await self.counted(setting))[1], 8, setting)

    async def test_or_has_limited_the_addresses(self):
        # One mapping or another begins at such a multiple by chance.
        self.assertLessEqual((await self.counted("prlimit", f"--as={1 << 40}"))[1], USUAL_ARENAS + 3)
        # They leave most of these to stacks and large pieces.
        self.assertLessEqual((await self.counted("prlimit", f"--as={32 * ARENA_BYTES}"))[1], 8 + 3)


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
        # Commands tell the same. A host's name takes a thread to look up.
        for most, *words in (
            (1, "publish", "ws://localhost:1/r"),
            (2, "subscribe", "ws://localhost:1/r"),
            (1, "remote", "--broker", "http://localhost:1", "streams"),
            (1, "show", "r", "--root", broker.root),
            (2, "flush", "r", "--root", broker.root),
        ):
            with self.subTest(words[0]):
                line = ["prlimit", f"--nproc={most}", *ALONE, ADAPTER.program(), *words]
                ended = subprocess.run(line, input="", capture_output=True, text=True, timeout=PATIENCE_S)
                self.assertRegex(ended.stderr, r"\Aerror: a thread cannot start: .*raise the limit on processes.*\n\Z")
                self.assertEqual(ended.returncode, 1)

    async def test_what_is_refused_for_want_of_a_thread_is_not_done_later_and_holds_nobody_up(self):
        async with bound(registry={}) as broker:
            await eventually(lambda: "serving" in broker.log_path.read_text(), "the end of its start")
            await eventually(lambda: not any(name.startswith("tokio") for name in names_of_threads(broker).values()), "no helper of HTTP")
            limit(broker, 1)
            # More than may be under way at once.
            for _ in range(5):
                self.assertEqual(await create(broker, "s"), 503)
            self.assertEqual((await http(broker.port, "GET", "/control/v1/operations/none")).code, 503)
            limit(broker)
            self.assertEqual(await create(broker, "other"), 201)
            self.assertEqual(await create(broker, "s"), 201)

    async def test_an_issuer_whose_name_cannot_be_looked_up_for_want_of_a_thread_is_only_away(self):
        broker = bound()
        policy = broker.home / "policy.toml"
        policy.write_text('[[issuer]]\nissuer = "i"\naudience = "a"\njwks_url = "https://localhost:1/"\ngrants = "*"\n')
        broker.adapter.args += ["--policy", str(policy)]
        async with broker:
            said = broker.log_path.read_text
            await eventually(lambda: "serving" in said(), "the end of its start")
            limit(broker, 1)
            broker.signal(signal.SIGHUP)
            await eventually(lambda: "the policy was read again" in said() or broker.process.poll() is not None, "no reload")
            self.assertIsNone(broker.process.poll(), said())

    async def serving(self, room: int, before=None, **settings) -> tuple[Broker, str]:
        """A broker that was told to serve `x` with room for so many more threads, and its log once that is over."""
        broker = bound(**{"registry.profiles.local.revision": "1"}, **settings)
        broker.config["maintenance"] = BRISK
        await self.enterAsyncContext(broker)
        said = broker.log_path.read_text
        await eventually(lambda: "serving" in said(), "the end of its start")
        if before:
            await before(broker)
        earlier = len(said())
        self.assertEqual((await declare(broker, "x", A)).code, 202)
        serve = [ADAPTER.program(), "remote", "--broker", f"http://127.0.0.1:{broker.port}", "--wait", "0", "serve", "x"]
        # The helper of HTTP that is needed for it may have ended in between, and the declaration may be under way.
        deadline = time.monotonic() + PATIENCE_S
        while True:
            await http(broker.port, "GET", "/control/v1/streams/x")
            limit(broker, len(names_of_threads(broker)) + room)
            if subprocess.run(serve, capture_output=True, timeout=PATIENCE_S).returncode == 0:
                break
            self.assertLess(time.monotonic(), deadline, said())
            limit(broker)

        def has_registry() -> bool:
            return "registry" in names_of_threads(broker).values()

        await eventually(lambda: "came into service" in said()[earlier:] or "an operation failed" in said() or not has_registry(), "no end")
        self.assertTrue(has_registry(), said())
        return broker, said()

    async def test_the_lake_does_its_work_without_a_further_thread(self):
        broker, said = await self.serving(room=0)
        self.assertIn("came into service", said)
        limit(broker, 1)
        await broker.publish("x", rows(1, 3))
        self.assertEqual(await broker.stop(), 0)
        self.assertTrue(list(broker.root.glob("**/metadata/00001-*")), "the rows are not in their table")

    async def test_a_deleted_stream_that_cannot_be_moved_away_for_want_of_a_thread_fails_only_the_next_of_its_name(self):
        async def delete(broker: Broker) -> None:
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "x", "schema": A}).encode())).code, 201)
            await broker.publish("x", rows(1, 3))
            await eventually(lambda: list(broker.root.glob("x/**/metadata/00001-*")), "the rows in their table")
            # In the way of its directory.
            (broker.root / ".deleted").touch()
            self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/x")).code, 202)
            await eventually(lambda: "cannot be cleared yet" in broker.log_path.read_text(), "no attempt to clear it")

        broker, said = await self.serving(room=0, before=delete)
        self.assertIn("an operation failed", said)
        self.assertEqual((await http(broker.port, "GET", "/healthz")).code, 200)

    async def test_a_bucket_whose_name_cannot_be_looked_up_for_want_of_a_thread_is_only_away(self):
        self.enterContext(mock.patch.dict(os.environ, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b"))
        # There is room for the thread that asks the bucket.
        _, said = await self.serving(room=1, **{"registry.profiles.local.published": "s3://bucket/p", "s3.endpoint": "http://localhost:1"})
        self.assertIn("an operation failed", said)
