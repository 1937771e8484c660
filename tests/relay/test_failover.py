"""Lost, silent and changed upstream servers, and the relay's own readiness, limits and shutdown."""

import asyncio
import json
import signal

from relay.relay_case import RelayTestCase, offsets, poll, take, until_closed
from support.broker import A, Closed, http, proxy, stream, wait_for_metric

FAST = {"timeout_s": 2}


class Failover(RelayTestCase):
    async def readiness(self, relay, status: str) -> None:
        async def has_status():
            response = await http(relay.port, "GET", "/readyz")
            return (response.code == 200, json.loads(response.text)["status"]) == (status == "ready", status)

        await poll(has_status)

    async def test_subscribers_stay_while_the_origin_restarts(self):
        origin, _, edge = await self.chain()
        peer, _ = await self.subscribe(edge)
        for first, kill in (1, False), (11, True):
            await origin.restart(kill)
            await self.publish(origin, first, 10)
        self.assertEqual(await take(peer, 20), await self.frames_of(origin, 20))
        self.assertEqual(await self.metric(edge, "relay_resets_total"), 0)

    async def test_subscribers_stay_while_the_origin_is_upgraded(self):
        origin, _, edge = await self.chain()
        peer, _ = await self.subscribe(edge)
        await self.publish(origin, 1, 10)
        await asyncio.to_thread(origin.tool, "upgrade")
        await self.publish(origin, 11, 10)
        self.assertEqual(await take(peer, 20), await self.frames_of(origin, 20))

    async def test_subscribers_stay_when_the_upstream_dies_or_freezes(self):
        origin = await self.origin()
        first, second, third = [await self.relay(origin) for _ in range(3)]
        edge = await self.relay(first, second, third, section=FAST)
        peer, _ = await self.subscribe(edge)
        for start, fault in (1, first.kill), (11, second.freeze):
            fault()
            await self.publish(origin, start, 10)
            self.assertEqual(await take(peer, 10), await self.frames_of(origin, 10, f"?offset={start}"))

    async def test_relay_leaves_an_upstream_that_is_cut_off_from_the_origin(self):
        origin, is_cut = await self.origin(), False
        async with proxy(origin, lambda data, _: None if is_cut else data) as uri:
            cut_off = await self.relay(uri.removesuffix("/r"))
            edge = await self.relay(cut_off, origin, section=FAST)
            peer, _ = await self.subscribe(edge)
            is_cut = True
            await self.publish(origin, 1, 10)
            self.assertEqual(await take(peer, 10), await self.frames_of(origin, 10))

    async def test_replay_waits_for_the_origin(self):
        origin = await self.origin()
        for first in range(1, 20_001, 500):
            await self.publish(origin, first, 500, "x" * 1000)
        relay = await self.relay(origin)
        peer, _ = await self.subscribe(relay, "?offset=1", receive_buffer=4096)
        peer.transport.pause_reading()
        origin.kill()
        await wait_for_metric(relay, "replay_cache_bytes", lambda cached: cached == 0)
        peer.transport.resume_reading()
        await wait_for_metric(relay, "relay_fetches_total", lambda fetches: fetches > 3)
        await origin.start()
        self.assertEqual(await take(peer, 20_000), await self.frames_of(origin, 20_000))

    async def test_readiness_and_lag_show_a_lost_origin_on_every_level(self):
        origin = await self.origin()
        middle = await self.relay(origin, section=FAST | {"streams": ["r"]})
        edge = await self.relay(middle, section=FAST | {"streams": ["r", "absent"]})
        await self.readiness(edge, "ready")
        origin.kill()
        for relay in middle, edge:
            await self.readiness(relay, "upstream_unavailable")
            await wait_for_metric(relay, "relay_lag_seconds", lambda lag: lag > 4)
        await middle.restart()
        await self.readiness(middle, "upstream_unavailable")
        with self.assertRaisesRegex(Closed, "^1013"):
            await middle.attach("r")
        await origin.start()
        await self.readiness(edge, "ready")
        await wait_for_metric(edge, "relay_lag_seconds", lambda lag: lag == 0)

    async def test_relay_without_streams_is_ready_only_with_a_ready_upstream(self):
        origin, _, edge = await self.chain()
        await self.readiness(edge, "ready")
        origin.kill()
        await self.readiness(edge, "upstream_unavailable")
        await edge.restart()
        self.assertEqual((await http(edge.port, "GET", "/readyz")).code, 503)
        await origin.start()
        await self.readiness(edge, "ready")

    async def test_stream_is_missing_only_if_every_upstream_says_so(self):
        origin, empty = await self.origin(), await self.origin(stream("other", A))
        staying, new = await self.relay(origin, empty), await self.relay(origin, empty)
        peer, _ = await self.subscribe(staying)
        origin.kill()
        with self.assertRaisesRegex(Closed, "^1013"):
            await new.attach("r")
        await origin.start()
        await self.publish(origin, 1, 1)
        self.assertEqual(offsets(await take(peer, 1)), [1])
        self.assertEqual((await self.refusal(new, name="absent"))[0], 4404)

    async def test_migration_closes_subscribers_and_replays_cross_it(self):
        origin, _, edge = await self.chain()
        peer, _ = await self.subscribe(edge)
        await self.publish(origin, 1, 3)
        await take(peer, 3)
        schema = A | {"properties": A["properties"] | {"added": {"type": ["integer", "null"]}}}
        await self.call(origin, "POST", "/v1/admin/migrate", {"stream": "r", "schema": schema})
        await self.publish(origin, 4, 3)
        frames, closed = await until_closed(peer)
        self.assertEqual((frames, closed.code), ([], 1013))
        peer, greeting = await self.subscribe(edge, "?offset=2")
        self.assertEqual(greeting, (await self.subscribe(origin, "?offset=2"))[1])
        self.assertEqual(await take(peer, 5), await self.frames_of(origin, 5, "?offset=2"))

    async def test_deleted_and_recreated_stream_gets_its_new_identity(self):
        origin, _, edge = await self.chain(stream("other"))
        await self.call(origin, "POST", "/v1/streams", {"name": "r"})
        peer, before = await self.subscribe(edge)
        await self.call(origin, "DELETE", "/v1/streams/r")
        self.assertEqual((await until_closed(peer))[1].code, 1013)
        self.assertEqual((await self.refusal(edge))[0], 4404)

        async def is_created():
            return (await http(origin.port, "POST", "/v1/streams", body=b'{"name":"r"}')).code == 201

        await poll(is_created)
        self.assertNotEqual((await self.subscribe(edge))[1]["stream_id"], before["stream_id"])

    async def test_refused_resume_closes_subscribers_instead_of_skipping_rows(self):
        origin = await self.origin(stream("r", A, max_replay=5))
        relay = await self.relay(origin)
        peer, _ = await self.subscribe(relay)
        relay.freeze()
        await origin.restart()
        await self.publish(origin, 1, 10)
        relay.signal(signal.SIGCONT)
        frames, closed = await until_closed(peer)
        self.assertEqual((frames, closed.code), ([], 1013))
        self.assertEqual(await self.refusal(relay, "?offset=1"), await self.refusal(origin, "?offset=1"))
        self.assertEqual(await self.metric(relay, "relay_resets_total"), 1)

    async def test_subscriber_of_a_stopped_relay_resumes_on_another(self):
        origin = await self.origin()
        one, other = await self.relay(origin), await self.relay(origin)
        peer, _ = await self.subscribe(one)
        await self.publish(origin, 1, 3)
        await take(peer, 3)
        self.assertEqual(await one.stop(), 0)
        self.assertEqual((await until_closed(peer))[1].code, 1013)
        await self.publish(origin, 4, 2)
        self.assertEqual(offsets(await self.frames_of(other, 2, "?offset=4")), [4, 5])
