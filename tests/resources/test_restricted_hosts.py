"""The broker on hosts that deny io_uring, locked memory or CPU pinning, as container runtimes do."""

from support.broker import TWO_CORES, A, AsyncTestCase, Broker, parsed, rows, stream, wait_for_metric
from support.faults import injecting

FALLBACK = "falling back to epoll"


class RestrictedHosts(AsyncTestCase):
    async def serve_rows(self, *, on_epoll: bool, prefix=(), args=(), **settings) -> str:
        """Checks live delivery, replay, the backend in use and a clean stop. Returns the log."""
        async with Broker(stream("r", A), prefix=prefix, args=[*TWO_CORES, *args], **settings) as broker:
            subscriber, _ = await broker.attach("r")
            await broker.publish("r", rows(0, 3))
            received = []
            while len(received) < 3:
                received += parsed(await subscriber.take())
            subscriber.close()
            self.assertEqual([row["id"] for _, _, row in received], [0, 1, 2])
            self.assertEqual(await broker.log_of("r"), received)
            await wait_for_metric(broker, "streamcast_epoll_shards", lambda shards: shards == on_epoll)
            await broker.stop()
            self.assertEqual(broker.process.returncode, 0)
            return broker.log_path.read_text()

    async def test_io_uring_is_the_default(self):
        self.assertNotIn(FALLBACK, await self.serve_rows(on_epoll=False))

    async def test_each_denied_io_uring_call_causes_a_fallback(self):
        for call, error in ("setup", "EPERM"), ("setup", "ENOSYS"), ("setup", "ENOMEM"), ("enter", "EPERM"), ("register", "EPERM"):
            with self.subTest(call=call, error=error):
                log = await self.serve_rows(on_epoll=True, prefix=injecting(f"io_uring_{call}", f"error={error}"))
                self.assertEqual(log.count(FALLBACK), 1, log)

    async def test_shard_falls_back_if_its_own_rings_cannot_be_created(self):
        # strace counts calls per thread, so the startup probe succeeds. A shard creates at least six rings.
        for first_failure in range(2, 7):
            with self.subTest(first_failure=first_failure):
                log = await self.serve_rows(on_epoll=True, prefix=injecting("io_uring_setup", f"error=ENOMEM:when={first_failure}+"))
                self.assertIn(FALLBACK, log)
                self.assertNotIn("panicked", log)

    async def test_small_memlock_limit_causes_a_fallback(self):
        log = await self.serve_rows(on_epoll=True, prefix=["prlimit", "--memlock=65536"])
        self.assertRegex(log, f"{FALLBACK}.*LimitMEMLOCK|LimitMEMLOCK.*{FALLBACK}")

    async def test_explicit_epoll_makes_no_io_uring_call(self):
        for choice in {"io": "epoll"}, {"io": "uring", "args": ["--io", "epoll"]}:
            log = await self.serve_rows(on_epoll=True, prefix=injecting("io_uring_setup", "signal=KILL"), **choice)
            self.assertNotIn(FALLBACK, log)

    async def test_denied_pinning_is_reported_once(self):
        log = await self.serve_rows(on_epoll=False, prefix=injecting("sched_setaffinity", "error=EPERM"))
        self.assertEqual(log.count("cannot set the CPU affinity"), 1, log)
