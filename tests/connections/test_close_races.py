"""Races between two reasons to close a connection: the peer gets the right close code without needless delay."""

import asyncio
import json
import signal
import socket

from harness.ws import CLOSE, PING, TEXT, frame
from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, Conn, eventually, http, row, rows, stream, wait_for_metric
from support.cli_case import declare, revise, wait_for_operations
from support.paused_threads import QUEUED_ROWS, PausedThreadTestCase, paused_thread
from support.slow_subscribers import WIDE, StalledSubscriber, drain, until_dropped, until_replay_stalls

GOODBYE = frame(CLOSE, (1000).to_bytes(2, "big"))
TOO_LONG = frame(TEXT, b" " * 201)


class CloseRaces(PausedThreadTestCase):
    async def test_subscribers_of_a_deleted_stream_get_its_last_row_despite_a_slow_writer(self):
        async with Broker(args=TWO_CORES) as broker:
            call = self.caller(broker)
            self.assertEqual(call("POST", "/v1/streams", name="r", schema=A), 201)
            (subscriber, _), (publisher, _) = await broker.attach("r"), await broker.attach("r", "?publish")
            with paused_thread(broker, "sc-writer"):
                publisher.send(row(1).encode())
                await wait_for_metric(broker, QUEUED_ROWS, bool)
                deleted = asyncio.create_task(asyncio.to_thread(call, "DELETE", "/v1/streams/r"))
                # Sleep past the two-second timeout for shards.
                await asyncio.sleep(3)
            self.assertEqual(json.loads(await publisher.first()), {"ok": [1]})
            offsets, end = await drain(subscriber)
            self.assertEqual((offsets, end.code, await deleted), ([1], 1001, 202))

    async def test_shutdown_logs_when_it_closes_subscribers_before_the_last_row(self):
        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            (subscriber, _), (publisher, _) = await broker.attach("r"), await broker.attach("r", "?publish")
            with paused_thread(broker, "sc-writer"):
                publisher.send(row(1).encode())
                await wait_for_metric(broker, QUEUED_ROWS, bool)
                broker.signal(signal.SIGTERM)
                self.assertEqual((await drain(subscriber))[0], [])
                self.assertIn("closing subscribers without them", broker.log_path.read_text())

    async def test_subscriber_dropped_during_replay_gets_4429_at_shutdown(self):
        async with Broker(stream("r", A, max_backlog=64), stop_timeout_s=4 * TIMEOUT_S) as broker:
            await broker.publish("r", *[rows(0, 200, WIDE)] * 40)
            stalled, _ = await StalledSubscriber.open(broker, "r?offset=1")
            await until_replay_stalls(broker)
            await until_dropped(broker, rows(0, 50))
            broker.signal(signal.SIGTERM)
            await eventually(lambda: "no longer accepting" in broker.log_path.read_text(), "shutdown did not progress")
            await asyncio.sleep(0.5)
            StalledSubscriber.wake(stalled)
            offsets, end = await drain(stalled)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 4429))

    async def test_subscriber_dropped_during_replay_is_counted_once_when_its_stream_stops(self):
        async with Broker(registry={}) as broker:

            async def wait_for_state(state: str) -> None:
                revision = json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)["revision"]
                self.assertEqual((await revise(broker, "r/desired", revision, {"state": state})).code, 202)
                await wait_for_operations(broker, "r")

            self.assertEqual((await declare(broker, "r", A, limits={"max_backlog": 64})).code, 202)
            await wait_for_operations(broker, "r")
            await wait_for_state("serving")
            await broker.publish("r", *[rows(0, 200, WIDE)] * 40)
            stalled, _ = await StalledSubscriber.open(broker, "r?offset=1")
            await until_replay_stalls(broker)
            await until_dropped(broker, rows(0, 50))
            await wait_for_state("stopped")
            StalledSubscriber.wake(stalled)
            self.assertEqual((await drain(stalled))[1].code, 4429)
            stalled.transport.close()
            await asyncio.sleep(0.5)
            self.assertEqual(sum(count for name, count in (await broker.metrics()).items() if "too_slow" in name), 1)

    async def test_dropped_subscriber_that_sends_close_does_not_get_its_backlog(self):
        async with Broker(stream("r", A)) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r")
            await until_dropped(broker, rows(0, 200, WIDE))
            stalled.transport.write(GOODBYE)
            # Once the shard answers another client, it has read the Close frame.
            await broker.publish("r", row(1))
            StalledSubscriber.wake(stalled)
            offsets, end = await drain(stalled)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 4429))
            self.assertLess(len(offsets), 8192)

    async def test_dropped_subscriber_gets_pongs_while_its_last_rows_drain(self):
        async with Broker(stream("r", A)) as broker:
            slow = await Conn.open(broker.port, "/r", rcvbuf=64 << 10)
            await slow.recv()
            await until_dropped(broker, rows(0, 200, WIDE))
            offsets = []

            async def behind_rows():
                while (event := await slow.recv()).kind == "text":
                    offsets.append(json.loads(event.text)[0])
                return event

            # The second ping checks that the broker is still reading.
            for payload in (b"first", b"second"):
                slow.send_frame(PING, payload)
                pong = await behind_rows()
                self.assertEqual((pong.kind, pong.data), ("pong", payload))
            self.assertEqual((await behind_rows()).code, 4429)
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)))
            self.assertGreaterEqual(len(offsets), 8192)
            slow.abort()

    async def test_oversized_frame_after_the_brokers_close_ends_the_connection_promptly(self):
        async with Broker(stream("r", A, exactly_once=True), transport_max_bytes=200) as broker:
            former = await Conn.open(broker.port, "/r?publish&publisher=p")
            await former.recv()
            await broker.attach("r", "?publish&publisher=p")
            await former.reader.readuntil(b'"superseded"}')
            former.writer.write(TOO_LONG + GOODBYE)
            self.assertEqual(await asyncio.wait_for(former.reader.read(), TIMEOUT_S), b"")
            self.assertEqual(await wait_for_metric(broker, "superseded", lambda _: True), 0, "the connection was ended by the close timeout")

    async def test_half_closed_publisher_gets_its_replies_before_an_oversized_frame_error(self):
        async with Broker(stream("r", A, durable=False), transport_max_bytes=200, args=TWO_CORES) as broker:
            publisher = await Conn.open(broker.port, "/r?publish")
            await publisher.recv()
            with paused_thread(broker, "shard-0"):
                publisher.writer.write(frame(TEXT, row(1).encode()) * 3 + TOO_LONG + GOODBYE)
                publisher.writer.get_extra_info("socket").shutdown(socket.SHUT_WR)
            received = await asyncio.wait_for(publisher.reader.read(), TIMEOUT_S)
            self.assertEqual((received.count(b'"ok"'), received.count(b"too_big")), (3, 1))
            async with asyncio.timeout(8):  # the close timeout would end it after 10 s
                await wait_for_metric(broker, "connections_closed_total", bool)
