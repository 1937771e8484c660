"""Broker behaviour while a shard, a reader or the writer is paused with ptrace: bounded queues, erasure, fencing and shutdown."""

import asyncio
import contextlib
import errno
import json
import os
import select
import signal
import socket
import time
from urllib.parse import quote

from websockets import ConnectionClosed, connect

from harness.ws import CLOSE, TEXT, frame, upgrade
from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, Closed, Peer, eventually, http, metrics, row, rows, stream, wait_for_metric
from support.faults import injecting
from support.paused_threads import (
    EPOLL_WAITS,
    FCNTL,
    PRESIZED_ARENAS,
    QUEUED_ROWS,
    PausedThreadTestCase,
    has_ended,
    is_in_syscall,
    names_of_threads,
    paused_thread,
    unread_bytes,
)
from support.slow_subscribers import drain


def refuses(broker: Broker) -> bool:
    with socket.socket() as caller:
        caller.settimeout(1)
        return caller.connect_ex(("127.0.0.1", broker.port)) == errno.ECONNREFUSED


async def attach_expensive_filters(broker: Broker, name: str, count: int) -> None:
    """Attaches subscribers whose filters are evaluated for each row with id or price 1, and reject it if the other is 0."""
    for number in range(count):
        await broker.attach(name, "?where=" + quote(json.dumps({"id": [1, 10 + number], "price": [1, 10 + number]})))


class PausedShard(PausedThreadTestCase):
    async def test_shard_starts_despite_being_descheduled_during_startup(self):
        """Each of its first io_uring calls is delayed by more than the executor's time slice."""
        slow = injecting("io_uring_enter", "delay_exit=120ms:when=1..3")
        async with Broker(stream("r", A), args=TWO_CORES, prefix=slow) as broker:
            await self.ready_caller(broker)

    async def test_rows_skipped_by_a_full_shard_inbox_leave_no_gap(self):
        """256 MiB of another stream fill the inbox. The shard learns only that rows were skipped, and replays them from the log."""
        async with Broker(*(stream(name, A) for name in ("filling", "skipped", "quiet")), args=TWO_CORES) as broker:
            call = self.caller(broker)

            def insert(name: str, count: int, text: str = "") -> None:
                entries = [{"id": 1, "price": 1, "name": text}] * count
                self.assertEqual(call("POST", f"/v1/streams/{name}/entries", entries=entries), 200)

            filling, skipped, quiet = [(await broker.attach(name))[0] for name in ("filling", "skipped", "quiet")]
            filling.transport.pause_reading()
            insert("skipped", 2)
            with paused_thread(broker, "shard-0"):
                for _ in range(260):
                    insert("filling", 16, "x" * 65_536)
                insert("skipped", 3)
            for name in "skipped", "quiet":
                await broker.publish(name, row(1))
            self.assertEqual(await asyncio.gather(drain(skipped, 6), drain(quiet, 1)), [([1, 2, 3, 4, 5, 6], None), ([1], None)])
            self.assertGreater((await broker.metrics())['streamcast_demoted_subscribers_total{shard="0"}'], 0)
            self.assertGreater((await broker.metrics())['streamcast_skipped_blocks_total{shard="0"}'], 0)

    async def test_shard_inbox_shrinks_with_max_memory_bytes(self):
        async with Broker(stream("r", A), args=TWO_CORES, max_memory_bytes=256 << 20) as broker:
            call = await self.ready_caller(broker)
            observer, _ = await broker.attach("r", "?where=" + quote('{"id":7}'))
            with paused_thread(broker, "shard-0"):
                for _ in range(40):
                    entries = [{"id": 1, "price": 1, "name": "x" * 65_536}] * 16 + [{"id": 7, "price": 7}]
                    self.assertEqual(call("POST", "/v1/streams/r/entries", entries=entries), 200)
            self.assertEqual(await drain(observer, 680), (list(range(17, 681, 17)), None))
            self.assertEqual((await broker.metrics())['streamcast_skipped_blocks_total{shard="0"}'], 8)

    async def test_inbox_bytes_are_reported_while_the_shard_is_paused(self):
        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            call, figure = await self.ready_caller(broker), 'streamcast_inbox_bytes{shard="0"}'
            observer, _ = await broker.attach("r")
            with paused_thread(broker, "shard-0"):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": 1, "price": 1, "name": "x" * 5000}]), 200)
                self.assertEqual(call("GET", "/metrics"), 200)
                self.assertIn(metrics(self.last_body.decode()).get(figure), range(5000, 5200))
            self.assertEqual(await drain(observer, 1), ([1], None))
            self.assertEqual((await broker.metrics())[figure], 0)

    async def test_row_erased_while_in_the_shard_inbox_is_not_sent(self):
        async with Broker(stream("r", A), stream("between", A), args=TWO_CORES) as broker:
            call = await self.ready_caller(broker)
            subscriber, _ = await broker.attach("r")
            await broker.attach("between", "?where=" + quote('{"id":0}'))
            with paused_thread(broker, "shard-0"):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1} for id in (1, 2, 3)]), 200)
                # More rows than the shard handles in one loop iteration.
                for _ in range(64):
                    self.assertEqual(call("POST", "/v1/streams/between/entries", entries=[{"id": 1, "price": 1}] * 5000), 200)
                self.assertEqual(call("POST", "/v1/streams/r/erasures", where={"id": 2}), 200)
            await broker.publish("r", row(4))
            self.assertEqual(await drain(subscriber, 5), ([1, 3, 5], None))

    async def test_erased_row_in_the_shard_inbox_is_not_sent_after_its_stream_is_deleted(self):
        async with Broker(stream("between", A), args=TWO_CORES) as broker:
            call = self.caller(broker)
            self.assertEqual(call("POST", "/v1/streams", name="r", schema=A), 201)
            subscriber, _ = await broker.attach("r")
            await broker.attach("between", "?where=" + quote('{"id":0}'))
            with paused_thread(broker, "shard-0"):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1} for id in (1, 2, 3)]), 200)
                for _ in range(64):
                    self.assertEqual(call("POST", "/v1/streams/between/entries", entries=[{"id": 1, "price": 1}] * 5000), 200)
                self.assertEqual(call("POST", "/v1/streams/r/erasures", where={"id": 2}), 200)
                self.assertEqual(call("DELETE", "/v1/streams/r"), 202)
                await eventually(lambda: "stream deleted" in broker.log_path.read_text(), "the deletion was not logged")
            offsets, end = await drain(subscriber)
            self.assertNotIn(2, offsets)
            self.assertIn("1001", str(end))

    async def test_row_in_a_feed_is_not_sent_while_its_erasure_is_in_the_shard_inbox(self):
        async with Broker(stream("r", A), stream("between", A), args=TWO_CORES) as broker:
            call = self.caller(broker)
            subscriber, _ = await broker.attach("r")
            subscriber.transport.pause_reading()
            # Expensive filters spread these rows over many loop iterations, each of which sends more to the first subscriber.
            await attach_expensive_filters(broker, "between", 300)
            for id in range(1, 17):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1, "name": "x" * 65_536}] * 16), 200)
            await broker.publish("r", row(17))
            with paused_thread(broker, "shard-0"):
                for _ in range(1000):
                    self.assertEqual(call("POST", "/v1/streams/between/entries", entries=[{"id": 1, "price": 0}, {"id": 0, "price": 1}] * 25), 200)
                self.assertEqual(call("POST", "/v1/streams/r/erasures", where={"id": 16}), 200)
            subscriber.transport.resume_reading()
            self.assertEqual(await drain(subscriber, 257), ([*range(1, 241), 257], None))

    async def test_greeting_replay_range_excludes_an_already_erased_last_row(self):
        async with Broker(stream("r", A), args=TWO_CORES, reader_threads=1, prefix=PRESIZED_ARENAS) as broker:
            call = self.caller(broker)
            self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1} for id in (1, 2, 3)]), 200)
            await broker.attach("r")
            with contextlib.ExitStack() as reader:
                reader.enter_context(paused_thread(broker, "sc-reader-0"))
                subscriber = await Peer.open(broker.port, "/r?offset=0")
                # Once the shard answers another client, it has sent its request to the reader.
                await broker.attach("r")
                with paused_thread(broker, "shard-0"):
                    reader.close()
                    # The reader reports the replay's start to the shard before it looks up this row.
                    self.assertEqual(call("POST", "/v1/streams/r/erasures", where={"id": 3}), 200)
            greeting = json.loads(await subscriber.first())
            self.assertEqual((greeting["replay"], await drain(subscriber, 2)), ([1, 3], ([1, 2], None)))

    def build_shard_backlog(self, call, commits: int) -> None:
        """Commits batches of 2,000 rows to stream `dear`. The last row of each has id 7."""
        entries = [{"id": number % 2, "price": 1 - number % 2} for number in range(1999)] + [{"id": 7, "price": 7}]
        for _ in range(commits):
            self.assertEqual(call("POST", "/v1/streams/dear/entries", entries=entries), 200)

    async def test_new_connection_does_not_wait_for_the_shards_row_backlog(self):
        async with Broker(stream("dear", A), args=TWO_CORES, prefix=PRESIZED_ARENAS) as broker:
            call = await self.ready_caller(broker)
            await attach_expensive_filters(broker, "dear", 20)
            observer, _ = await broker.attach("dear", "?where=" + quote('{"id":7}'))
            with paused_thread(broker, "shard-0") as step:
                self.build_shard_backlog(call, 200)
                new = self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S))
                new.sendall(upgrade("/dear?publish", broker.port))
                await eventually(lambda: unread_bytes(broker.port, new.getsockname()[1]) and is_in_syscall(broker, "doorbell", EPOLL_WAITS), "the doorbell thread is not waiting with the request unread")
                while not select.select([new], [], [], 0)[0]:
                    step()
                before, _ = await drain(observer, 2000)
            self.assertLess(len(before), 200)
            self.assertEqual(before + (await drain(observer, 400_000))[0], list(range(2000, 400_001, 2000)))

    async def test_shutdown_does_not_wait_for_the_shards_row_backlog_past_its_timeout(self):
        """Three eighths of the timeout are reserved for the writer's WAL checkpoint. The shard is paused past its share."""
        async with Broker(stream("dear", A), args=TWO_CORES, stop_timeout_s=16, prefix=PRESIZED_ARENAS) as broker:
            call = await self.ready_caller(broker)
            await attach_expensive_filters(broker, "dear", 1000)
            observer, _ = await broker.attach("dear", "?where=" + quote('{"id":7}'))
            with paused_thread(broker, "shard-0") as step:
                self.build_shard_backlog(call, 500)
                broker.signal(signal.SIGTERM)
                while "no longer accepting" not in broker.log_path.read_text():
                    step()
                await eventually(lambda: "sc-writer" not in names_of_threads(broker).values(), "shutdown did not progress")
            offsets, _ = await drain(observer)
            self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 0)
            self.assertLess(len(offsets), 500)
            self.assertEqual(offsets, list(range(2000, 2000 * len(offsets) + 1, 2000)))

    async def test_row_read_before_a_deletion_closes_its_publisher_and_reaches_no_other_stream(self):
        async with Broker(args=TWO_CORES, prefix=PRESIZED_ARENAS) as broker:
            call = self.caller(broker)
            self.assertEqual(call("POST", "/v1/streams", name="old", schema=A), 201)
            publisher, _ = await broker.attach("old", "?publish")
            ports = broker.port, publisher.transport.get_extra_info("sockname")[1]
            with paused_thread(broker, "shard-0") as step:
                publisher.send(row(1).encode())
                while not unread_bytes(*ports):
                    time.sleep(0.01)
                while unread_bytes(*ports):
                    step()
                self.assertEqual(call("DELETE", "/v1/streams/old"), 202)
                self.assertEqual(call("POST", "/v1/streams", name="new", schema=A), 201)
            with self.assertRaisesRegex(Closed, "1001"):
                await publisher.first()
            self.assertEqual(await broker.publish("new", row(2)), [{"ok": [1]}])

    async def test_released_publisher_id_can_be_claimed_by_a_half_closed_connection(self):
        """A half-closed connection supersedes no publisher, so its claim succeeds only if the id was released."""
        async with Broker(stream("r", A, exactly_once=True), args=TWO_CORES) as broker:
            for leave in Peer.close, Peer.abort:
                former, _ = await broker.attach("r", "?publish&publisher=p")
                before = await wait_for_metric(broker, "connections_closed_total", lambda _: True)
                leave(former)
                await wait_for_metric(broker, "connections_closed_total", lambda closed: closed > before)
                with paused_thread(broker, "shard-0"):
                    early_client = self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S))
                    early_client.sendall(upgrade("/r?publish&publisher=p", broker.port))
                    early_client.shutdown(socket.SHUT_WR)
                with early_client.makefile("rb") as incoming:
                    self.assertIn(b'"publisher":{"id":"p","last_seq":0', incoming.read())


class SharedReplayReads(PausedThreadTestCase):
    async def test_filtered_subscribers_that_resume_together_share_reads(self):
        async with Broker(stream("r", A, max_replay=None), args=TWO_CORES, reader_threads=1) as broker:
            call = self.caller(broker)
            for _ in range(20):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id % 200, "price": 1} for id in range(5000)]), 200)
            starts = [1 + 3 * id for id in range(200)]
            with paused_thread(broker, "sc-reader-0"):
                peers = [await Peer.open(broker.port, f"/r?offset={start}&where=" + quote(f'{{"id":{id}}}')) for id, start in enumerate(starts)]
            wanted = [[offset for offset in range(id + 1, 100_001, 200) if offset >= start] for id, start in enumerate(starts)]
            for peer in peers:
                await peer.first()
            found = await asyncio.gather(*(drain(peer, offsets[-1]) for peer, offsets in zip(peers, wanted)))
            self.assertEqual(found, [(offsets, None) for offsets in wanted])
            self.assertGreater((await broker.metrics())["streamcast_replay_shared_rows_total"], 50_000)

    async def test_conflating_subscribers_that_resume_together_share_reads(self):
        async with Broker(stream("r", A, max_replay=None), args=TWO_CORES, reader_threads=1) as broker:
            call = self.caller(broker)
            # Every thousandth row has a unique key.
            ids = [offset if offset % 1000 == 0 else offset % 7 for offset in range(1, 50_001)]
            for at in range(0, len(ids), 5000):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1} for id in ids[at:at + 5000]]), 200)
            with paused_thread(broker, "sc-reader-0"):
                peers = [await Peer.open(broker.port, f"/r?offset={start}&conflate=id") for start in range(1, 51)]
            for peer in peers:
                await peer.first()
            latest = set({id: offset for offset, id in enumerate(ids, 1)}.values())
            for offsets, end in await asyncio.gather(*(drain(peer, 50_000) for peer in peers)):
                self.assertEqual((offsets, latest - set(offsets), end), (sorted(set(offsets)), set(), None))
            self.assertLess((await broker.metrics())["streamcast_replay_rows_total"], 25 * 50_000)


class PausedWriter(PausedThreadTestCase):
    async def test_frame_queued_behind_a_successors_claim_is_not_stored(self):
        async with Broker(stream("r", A, exactly_once=True), args=TWO_CORES) as broker:
            former, _ = await broker.attach("r", "?publish&publisher=p")
            with paused_thread(broker, "sc-writer"):
                # Once the shard answers another client, it has forwarded the claim to the writer.
                successor = await Peer.open(broker.port, "/r?publish&publisher=p")
                await broker.attach("r", "?publish")
                former.send(f"[1,{row(1)}]".encode())
                await broker.attach("r", "?publish")
            with self.assertRaisesRegex(Closed, "4409"):
                await former.first()
            self.assertEqual(json.loads(await successor.first())["publisher"]["last_seq"], 0)
            successor.send(f"[1,{row(2)}]".encode())
            self.assertEqual(json.loads(await successor.first()), {"ok": [1]})
            self.assertEqual([found["id"] for _, _, found in await broker.log_of("r")], [2])

    async def test_reconnecting_run_does_not_supersede_a_newer_run_awaiting_its_greeting(self):
        async with Broker(stream("r", A, exactly_once=True), args=TWO_CORES) as broker:
            def claim(run: str):
                return connect(broker.uri("r") + "?publish&publisher=p", additional_headers={"Streamcast-Run": run}, proxy=None)

            await (await claim("1")).recv()
            with paused_thread(broker, "sc-writer"):
                newer, older, _ = await claim("2"), await claim("1 after 0"), await broker.attach("r", "?publish")
            self.assertIn("last_seq", await newer.recv())
            with self.assertRaisesRegex(ConnectionClosed, "4409"):
                await older.recv()
            # After a restart the journal decides. A stored row fences neither the run that sent it nor a run that has seen it.
            await newer.send(f"[1,{row(1)}]")
            await newer.recv()
            for run in "2 after 0", "3 after 1":
                await broker.restart(kill=True)
                with self.assertRaisesRegex(ConnectionClosed, "4409"):
                    await (await claim("1 after 0")).recv()
                self.assertIn('"last_seq":1', await (await claim(run)).recv())
            # A run that will be rejected does not block the valid one when both reconnect at once.
            await broker.restart(kill=True)
            with paused_thread(broker, "sc-writer"):
                older, newer, _ = await claim("1 after 0"), await claim("2 after 0"), await broker.attach("r", "?publish")
            with self.assertRaisesRegex(ConnectionClosed, "4409"):
                await older.recv()
            self.assertIn('"last_seq":1', await newer.recv())

    async def test_superseded_publisher_with_unstored_frames_gets_4409_over_other_close_codes(self):
        for last in frame(CLOSE, (1000).to_bytes(2, "big")), frame(TEXT, b" " * 201):
            async with Broker(stream("r", A, exactly_once=True, max_message_bytes=200), args=TWO_CORES) as broker:
                former, _ = await broker.attach("r", "?publish&publisher=p")
                with paused_thread(broker, "sc-writer"):
                    former.send(f"[1,{row(1)}]".encode())
                    await wait_for_metric(broker, QUEUED_ROWS, lambda found: found > 0)
                    successor = await Peer.open(broker.port, "/r?publish&publisher=p")
                    await broker.attach("r", "?publish")
                    former.transport.write(frame(TEXT, f"[2,{row(2)}]".encode()) + last)
                    await wait_for_metric(broker, QUEUED_ROWS, lambda found: found > 1)
                with self.assertRaisesRegex(Closed, "4409"):
                    while True:
                        self.assertEqual(json.loads(await former.first()), {"ok": [1]})
                self.assertEqual(json.loads(await successor.first())["publisher"]["last_seq"], 1)

    async def test_erasure_is_not_acknowledged_before_the_shards_are_notified(self):
        async with Broker(stream("r", A), stream("other", A), args=TWO_CORES, prefix=PRESIZED_ARENAS) as broker:
            call = self.caller(broker)
            subscriber, _ = await broker.attach("r")
            subscriber.transport.pause_reading()
            for id in range(1, 17):
                self.assertEqual(call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1, "name": "x" * 65_536}] * 16), 200)
            await broker.publish("r", row(17))
            other, _ = await broker.attach("other", "?publish")
            with paused_thread(broker, "sc-writer") as step:
                erasure = asyncio.create_task(http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":16}}'))
                while not (await asyncio.wait([erasure], timeout=0.05))[0]:
                    # Give the writer work: a step never returns while it is idle.
                    other.send(row(1).encode())
                    step()
                self.assertEqual(erasure.result().code, 200)
                while is_in_syscall(broker, "sc-writer", FCNTL):  # In fcntl, SQLite holds a mutex that the reader needs.
                    step()
                subscriber.transport.resume_reading()
                self.assertEqual(await drain(subscriber, 257), ([*range(1, 241), 257], None))

    async def queued(self, broker: Broker, figure: str, names: str, text: str, count: int, least: int = 1) -> float:
        """Overfills the paused writer's queue from one publisher per name and returns the metric.

        Then checks that all frames are stored.
        """
        publishers = [(await broker.attach(name, "?publish"))[0] for name in names]
        with paused_thread(broker, "sc-writer"):
            for publisher in publishers:
                publisher.transport.write(frame(TEXT, text.encode()) * count)
            # Each scrape runs a shard loop iteration. Three scrapes without a change mean that it has stopped reading.
            seen = [await wait_for_metric(broker, figure, lambda found: found >= least)]
            while len(seen) < 4 or len(set(seen[-4:])) > 1:
                seen.append((await broker.metrics())[figure])
        for publisher in publishers * count:
            self.assertIn("ok", json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S)))
        return seen[-1]

    async def test_each_publisher_queues_at_most_max_in_flight_frames(self):
        async with Broker(stream("r", A, max_in_flight=4), args=TWO_CORES) as broker:
            self.assertEqual(await self.queued(broker, QUEUED_ROWS, "rr", rows(0, 3), 20), 2 * 4 * 3)

    async def test_stream_queues_at_most_max_inbound_rows(self):
        async with Broker(stream("r", A, max_inbound=20), args=TWO_CORES) as broker:
            for batch, most in (1, 20), (7, 14), (21, 21):
                self.assertEqual(await self.queued(broker, QUEUED_ROWS, "rr", rows(0, batch), 15), most, batch)

    async def test_all_streams_together_queue_at_most_max_inbound_bytes(self):
        async with Broker(stream("r", A), stream("s", A), args=TWO_CORES, max_inbound_bytes=1 << 20) as broker:
            text = row(1, "x" * 20_000)
            # The last eighth is reserved for each stream's first frame.
            least, most = (7 << 17) - len(text), (7 << 17) + len(text)
            found = await self.queued(broker, "streamcast_queued_bytes", "rs", text, 50, least)
            self.assertTrue(least <= found <= most, found)

    async def test_flooded_stream_leaves_part_of_max_inbound_bytes_to_other_streams(self):
        others = "stuvwxyz"
        async with Broker(*(stream(name, A) for name in "r" + others), args=TWO_CORES, max_inbound_bytes=1 << 20) as broker:
            text = row(1, "x" * 20_000)
            flood, *publishers = [(await broker.attach(name, "?publish"))[0] for name in "r" + others]
            with paused_thread(broker, "sc-writer"):
                flood.transport.write(frame(TEXT, text.encode()) * 60)
                await wait_for_metric(broker, "streamcast_backpressured_bytes", lambda found: found > 0)
                for publisher in publishers:
                    publisher.send(text.encode())
                # The flood takes 45 of the 52 frames that fit. Each stream that does not fit has one frame backpressured.
                await wait_for_metric(broker, "streamcast_backpressured_bytes", lambda found: found >= 2 * len(text))
                figures = await broker.metrics()
            self.assertEqual(sum(figures[QUEUED_ROWS.replace('"r"', f'"{name}"')] for name in others), 7)
            self.assertLessEqual(figures["streamcast_queued_bytes"], 1 << 20)

    async def test_backpressured_streams_are_admitted_round_robin(self):
        streams = (stream(name, A, max_message_bytes=2 << 20) for name in "rs")
        async with Broker(*streams, args=TWO_CORES, max_inbound_bytes=1 << 20, transport_max_bytes=2 << 20, max_row_bytes=2 << 20) as broker:
            # Only one such frame fits in the queue.
            text = row(1, "x" * (1 << 20))
            publishers = [(await broker.attach(name, "?publish"))[0] for name in "rrrrrs"]
            with paused_thread(broker, "sc-writer"):
                for count, publisher in enumerate(publishers):
                    publisher.send(text.encode())
                    await wait_for_metric(broker, "streamcast_backpressured_bytes" if count else QUEUED_ROWS, lambda found: found > count * len(text))
            for publisher in publishers:
                self.assertIn("ok", json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S)))
            stamps = sorted([(stamp, name) for name in "rs" for _, stamp, _ in await broker.log_of(name)])
            self.assertEqual("".join(name for _, name in stamps), "rrsrrr")

    async def test_many_backpressured_streams_are_all_eventually_admitted(self):
        names = [f"s{number}" for number in range(40)]
        streams = (stream(name, A, group_commit=False) for name in names)
        async with Broker(*streams, args=TWO_CORES, max_inbound_bytes=1 << 20) as broker:
            await self.queued(broker, "streamcast_queued_bytes", names, row(1, "x" * 100_000), 2, 1 << 19)

    async def test_publisher_that_has_waited_a_second_longer_is_reserved_half_the_queue(self):
        """This protects a publisher on a slow shard. The reservation ends when it is admitted."""
        async with Broker(stream("r", A, max_inbound=20), args=TWO_CORES) as broker:
            older, newer = [(await broker.attach("r", "?publish"))[0] for _ in range(2)]
            with paused_thread(broker, "sc-writer"):
                newer.send(rows(0, 5).encode())
                await wait_for_metric(broker, QUEUED_ROWS, lambda found: found == 5)
                older.send(rows(0, 16).encode())
                older_bytes = await wait_for_metric(broker, "streamcast_backpressured_bytes", lambda found: found > 0)
                await asyncio.sleep(1.1)
                newer.transport.write(frame(TEXT, row(1).encode()) * 20)
                await wait_for_metric(broker, "streamcast_backpressured_bytes", lambda found: found > older_bytes)
                self.assertEqual((await broker.metrics())[QUEUED_ROWS], 10)
                # HTTP inserts are exempt: they get no capacity notifications and could never become the oldest waiter.
                entries = b'{"entries":%s}' % rows(0, 1).encode()
                insert = asyncio.create_task(http(broker.port, "POST", "/v1/streams/r/entries", body=entries))
                await wait_for_metric(broker, QUEUED_ROWS, lambda found: found == 11)
            self.assertEqual((await insert).code, 200)
            for publisher in [older] + [newer] * 21:
                self.assertIn("ok", json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S)))
            self.assertEqual(await self.queued(broker, QUEUED_ROWS, "r", row(1), 30), 20)

    async def test_backpressured_publishers_are_admitted_in_arrival_order(self):
        async with Broker(stream("r", A, max_inbound=1), args=TWO_CORES) as broker:
            # More publishers than are retried per commit.
            publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(40)]
            with paused_thread(broker, "sc-writer"):
                for publisher in publishers:
                    publisher.send(row(1).encode())
                    ports = broker.port, publisher.transport.get_extra_info("sockname")[1]
                    await eventually(lambda: not unread_bytes(*ports), "the broker did not read the request")
                await broker.metrics()  # After this round trip the shard has queued the last one.
            replies = [json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S)) for publisher in publishers]
            self.assertEqual(replies, [{"ok": [offset]} for offset in range(1, 41)])

    async def test_shutdown_waiting_for_the_writer_is_not_ready_and_acknowledges_queued_rows(self):
        async with Broker(stream("r", A), args=TWO_CORES, stop_timeout_s=4 * TIMEOUT_S) as broker:
            call = await self.ready_caller(broker)
            publisher, _ = await broker.attach("r", "?publish")
            with paused_thread(broker, "sc-writer"):
                await self.stop_with_queued_row(broker, publisher)
                await eventually(lambda: "no longer accepting" in broker.log_path.read_text(), "shutdown did not progress")
                self.assertEqual((call("GET", "/readyz"), call("GET", "/healthz")), (503, 200))
                await eventually(lambda: refuses(broker), "the broker is still listening")
            self.assertEqual(json.loads(await publisher.first()), {"ok": [1]})
            self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 0)

    async def test_shutdown_that_times_out_on_the_writer_exits_with_1_and_logs_why(self):
        async with Broker(stream("r", A), args=TWO_CORES, stop_timeout_s=1) as broker:
            publisher, _ = await broker.attach("r", "?publish")
            with paused_thread(broker, "sc-writer"):
                await self.stop_with_queued_row(broker, publisher)
                await eventually(lambda: has_ended(broker), "the broker did not exit")
            self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 1)
            self.assertIn("journal writer did not drain its queue", broker.log_path.read_text())
            with self.assertRaises(Closed):
                await publisher.first()

    async def test_second_signal_does_not_wait_for_the_writer(self):
        async with Broker(stream("r", A), args=TWO_CORES, stop_timeout_s=4 * TIMEOUT_S) as broker:
            publisher, _ = await broker.attach("r", "?publish")
            with paused_thread(broker, "sc-writer"):
                await self.stop_with_queued_row(broker, publisher)
                # Signals in quick succession count as one, so keep sending.
                await eventually(lambda: os.kill(broker.process.pid, signal.SIGTERM) or has_ended(broker), "the broker did not exit")
            self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 128 + signal.SIGTERM)

    async def test_queued_frames_are_group_committed_as_configured(self):
        for declared, settings, commits in ({}, {}, 1), ({"group_commit": False}, {}, 10), ({}, {"group_rows": 2}, 5):
            async with Broker(stream("r", A, **declared), args=TWO_CORES, **settings) as broker:
                publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(10)]
                with paused_thread(broker, "sc-writer"):
                    for publisher in publishers:
                        publisher.send(row(1).encode())
                    await wait_for_metric(broker, QUEUED_ROWS, lambda found: found == 10)
                await wait_for_metric(broker, "streamcast_group_rows_sum", lambda found: found == 10)
                # The last frame may show in the metric just before it is queued, which adds a commit.
                self.assertIn((await broker.metrics())["streamcast_group_rows_count"], (commits, commits + 1), (declared, settings))

    async def stop_with_queued_row(self, broker: Broker, publisher: Peer) -> None:
        publisher.send(row(1).encode())
        await wait_for_metric(broker, QUEUED_ROWS, bool)
        broker.signal(signal.SIGTERM)
