"""CPU affinity and priority of broker threads, io_uring startup errors, and per-shard metrics."""

import json
import os
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from harness.server import OWN_ADAPTER, Adapter, Server
from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, StartFailed, eventually, row, rows, stream, wait_for_metric, with_timeout
from support.cli_case import CliTestCase
from support.faults import injecting
from support.paused_threads import paused_thread, thread_of
from support.slow_subscribers import WIDE, StalledSubscriber

ALLOWED = sorted(os.sched_getaffinity(0))


class CpuAffinityAndShardMetrics(CliTestCase):
    async def test_unavailable_core_is_reported_and_the_others_are_used(self):
        core = ALLOWED[0]
        self.assertIn("unavailable: 8000", await self.command("--check", "--cores", f"{core},8000"))
        async with Broker(stream("r", A), args=["--cores", f"{core},8000"]) as broker:
            log_records = [json.loads(line) for line in broker.log_path.read_text().splitlines() if line.startswith("{")]
            self.assertEqual([line["unavailable"] for line in log_records if "unavailable" in line], ["8000"])
            self.assertEqual([(line["shards"], line["writer"]) for line in log_records if line["message"] == "cores"], [(str(core), core)])

    async def test_option_with_no_available_core_is_rejected_by_name(self):
        for option in "--cores", "--writer-core", "--background-cores":
            self.assertRegex(await self.command("--check", option, 8000, code=2), rf"none of the cores 8000 .*\({option}\)")

    @unittest.skipIf(len(ALLOWED) < 2, "needs two cores")
    async def test_threads_are_pinned_to_the_configured_cores(self):
        first, second = ALLOWED[:2]
        for args, wanted in (
            (["--cores", f"{first},{second}"], (first, second, second)),
            (["--cores", second, "--writer-core", first, "--background-cores", second], (second, first, second)),
        ):
            async with Broker(stream("r", A), args=args) as broker:
                # Make sure that the shard, writer and HTTP threads have all run.
                await broker.publish("r", rows(0, 1))
                await broker.metrics()
                found = [os.sched_getaffinity(thread_of(broker, name)) for name in ("shard-0", "sc-writer", "http")]
                self.assertEqual(found, [{core} for core in wanted], args)
                lake = thread_of(broker, "sc-lake")
                # Startup does not wait for the maintenance thread to set its affinity.
                await eventually(lambda: os.sched_getaffinity(lake) == {wanted[2]}, "the maintenance thread has the wrong affinity")  # noqa: B023

    @unittest.skipIf(len(ALLOWED) < 2, "needs two cores")
    async def test_adapter_pins_the_broker_regardless_of_the_callers_affinity(self):
        first, second = ALLOWED[:2]
        for caller in f"{first}", f"{first},{second}":
            with self.subTest(caller=caller), tempfile.TemporaryDirectory() as home:
                # The caller's locale must not matter either.
                prefix = ["env", "LC_ALL=C", "PYTHONUTF8=0", f"CORES={second}", "taskset", "-c", caller]
                server = Server(Adapter(str(OWN_ADAPTER)), Path(home) / "root", {"streams": [stream("größe", A)]}, prefix)
                try:
                    await server.start()
                    # Unpinned threads inherit the main thread's affinity.
                    self.assertEqual(os.sched_getaffinity(server.process.pid), {second})
                finally:
                    server.kill()

    @unittest.skipIf(len(ALLOWED) < 2, "needs two cores")
    async def test_writer_raises_its_priority_when_a_process_competes_for_its_core(self):
        if os.nice(0) != 0 or subprocess.run(["nice", "-n", "-10", "nice"], capture_output=True).stdout != b"-10\n":
            self.skipTest("needs permission to set a niceness of -10")
        first, second = ALLOWED[:2]
        # Run the busy loop in the broker's session: niceness applies only within a scheduler autogroup.
        beside = ["sh", "-c", f'taskset -c {second} sh -c "while kill -0 $$; do :; done" & exec "$@"', "sh"]
        async with Broker(stream("r", A), prefix=beside, args=["--cores", f"{first},{second}"]) as broker:
            # The writer notices a competitor only between rows that follow each other closely.
            publisher, _ = await broker.attach("r", "?publish")
            writer, deadline = thread_of(broker, "sc-writer"), time.monotonic() + TIMEOUT_S
            while os.getpriority(os.PRIO_PROCESS, writer) != -10:
                self.assertLess(time.monotonic(), deadline, "the writer's priority did not change")
                publisher.send(rows(0, 1).encode())
                await publisher.take()
            publisher.close()

    async def test_io_uring_setup_failure_is_reported_with_a_remedy(self):
        for error, remedy in ("EPERM", "io_uring_disabled=0"), ("ENOSYS", "seccomp profile"), ("ENOMEM", "LimitMEMLOCK"):
            broker = Broker(stream("r", A), args=["--io", "uring"], prefix=injecting("io_uring_setup", f"error={error}"))
            self.addAsyncCleanup(broker.__aexit__)
            with self.assertRaisesRegex(StartFailed, f"(?s)^exited 1: .*{remedy}"):
                await broker.start()
            self.assertFalse(broker.root.exists(), error)

    async def test_blocked_shard_counts_a_stall(self):
        async with Broker(stream("r", A), prefix=injecting("accept4", "delay_exit=20ms")) as broker:
            await wait_for_metric(broker, "streamcast_stalls_total", bool)

    async def test_live_only_streams_do_not_need_the_writer(self):
        async with Broker(stream("typed", A, durable=False), stream("any", durable=False), args=TWO_CORES) as broker:
            await broker.ready()
            with paused_thread(broker, "sc-writer"):
                for name in "typed", "any":
                    subscriber, _ = await with_timeout(broker.attach(name))
                    self.assertIn("ok", (await with_timeout(broker.publish(name, row(7))))[0])
                    self.assertEqual(json.loads(await with_timeout(subscriber.first()))[2]["id"], 7)

    async def test_subscribers_with_the_same_filter_share_a_feed(self):
        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            for query in ("", "?where=%7B%22id%22:1%7D", "?where=%7B%22id%22:2%7D") * 3:
                self.addCleanup((await broker.attach("r", query))[0].abort)
            await wait_for_metric(broker, "streamcast_feeds{", lambda found: found == 3)

    async def test_lagging_subscriber_shows_in_the_shard_lag_metric(self):
        async with Broker(stream("r", A, max_backlog=100_000), args=["--cores", ALLOWED[0]]) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            await broker.publish("r", *[rows(0, 100, WIDE)] * 50)
            await wait_for_metric(broker, 'streamcast_feed_max_lag_frames{shard="0"}', lambda found: 0 < found <= 5000)
            await wait_for_metric(broker, 'streamcast_loop_iteration_max_seconds{shard="0"}', bool)
            peer.abort()
            await wait_for_metric(broker, 'streamcast_feed_max_lag_frames{shard="0"}', lambda found: found == 0)

    async def test_demoted_subscriber_shows_in_the_lag_metric_and_the_console_while_idle(self):
        async with Broker(stream("r", A, max_backlog=1000, slow="replay"), args=["--cores", ALLOWED[0]]) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            await broker.publish("r", *[rows(0, 100, WIDE)] * 200)
            await wait_for_metric(broker, "streamcast_demoted_subscribers_total{", bool)
            await wait_for_metric(broker, 'streamcast_feed_max_lag_frames{shard="0"}', lambda found: 10_000 < found <= 20_000)
            console, _ = await broker.attach("_console")
            samples = [json.loads(await with_timeout(console.first()))[2] for _ in range(3)]
            self.assertGreater(samples[-1]["streams"][0]["lag_frames"], 10_000)
            peer.abort()
            await wait_for_metric(broker, 'streamcast_feed_max_lag_frames{shard="0"}', lambda found: found == 0)
