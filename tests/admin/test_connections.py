"""Listing and closing connections, the lag metric, and the log line for a dropped subscriber."""

import asyncio
import json
from urllib.parse import quote

from admin.admin_case import AdminTestCase, receive_ids
from security.auth_fixtures import AuthTestCase, basic
from support.broker import A, Broker, http, row, rows, stream, wait_for_metric, with_timeout
from support.slow_subscribers import WIDE, StalledSubscriber, until_dropped

LAG = 'streamcast_stream_lag_rows{stream="r"}'


def address(transport) -> str:
    return "{}:{}".format(*transport.get_extra_info("sockname"))


class ConnectionTests(AdminTestCase):
    async def listed(self, broker: Broker, *args) -> list[dict]:
        return [json.loads(line) for line in (await self.admin(broker, "connections", *args, "--json")).splitlines()]

    async def follow(self, broker: Broker, query: str = ""):
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
        self.addCleanup(writer.close)
        writer.write(f"GET /v1/streams/r/entries{query} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n".encode())
        await with_timeout(reader.readuntil(b": follows"))
        return reader, writer

    async def test_listing_has_every_kind_of_connection(self):
        async with Broker(stream("r", A), stream("other", A)) as broker:
            where = '{"id":2}'
            subscriber = await self.subscribe(broker, "r", "?where=" + quote(where))
            publisher = await self.subscribe(broker, "r", "?publish")
            events, follower = await self.follow(broker, "?where=" + quote(where))
            await self.subscribe(broker, "other")
            publisher.send(rows(1, 3).encode())
            await receive_ids(subscriber, 1)
            await with_timeout(events.readuntil(b"data:"))
            found = {it["role"]: (it["address"], it["filter"], it["offset"], it["lag"]) for it in await self.listed(broker, "r")}
            self.assertEqual(found, {
                "subscriber": (address(subscriber.transport), where, 4, 0),
                "publisher": (address(publisher.transport), None, None, None),
                "follower": (address(follower), where, 4, 0),
            })
            table = (await self.admin(broker, "connections")).splitlines()
            self.assertEqual((table[0].split()[:2], len(table)), (["ID", "ADDRESS"], 5))
            self.assertIn("stream_not_in_data_root", await self.admin(broker, "connections", "absent", code=1))
            await broker.stop()
            self.assertEqual(await self.listed(broker, "r"), [])

    async def test_lagging_subscribers_come_first_and_show_in_the_metric(self):
        async with Broker(stream("r", A, max_backlog=100_000)) as broker:
            live, _ = await StalledSubscriber.open(broker, "r")
            await broker.publish("r", *[rows(0, 100, WIDE)] * 50)
            replaying, _ = await StalledSubscriber.open(broker, "r?offset=1")
            await self.subscribe(broker, "r")
            await wait_for_metric(broker, LAG, lambda lag: 0 < lag <= 5000)
            *behind, current = await self.listed(broker)
            self.assertEqual({it["address"] for it in behind}, {address(live.transport), address(replaying.transport)})
            for it in behind:
                # The lag adds an estimate of the rows in the socket to those that are not sent.
                self.assertTrue(0 < 5001 - it["offset"] < it["lag"] < 5100, it)
            self.assertEqual(current["lag"], 0)
            live.abort()
            replaying.abort()
            await wait_for_metric(broker, LAG, lambda lag: lag == 0)

    async def test_closing_affects_one_connection_and_is_audited(self):
        async with Broker(stream("r", A)) as broker:
            subscriber, publisher = await self.subscribe(broker, "r"), await self.subscribe(broker, "r", "?publish")
            events, _ = await self.follow(broker)
            ids = {it["role"]: it["id"] for it in await self.listed(broker)}
            kept = await self.subscribe(broker, "r")
            await self.admin(broker, "connections", "--close", ids["subscriber"], code=2, given=b"n\n")
            for role, connection in ids.items():
                self.assertEqual((await self.result(broker, "connections", "--close", connection, "--yes"))["role"], role)
                self.assertRegex(broker.log_path.read_text(), f'closed by an operator.*"id":"{connection}"')
            for peer in subscriber, publisher:
                await self.assert_closed(peer, 1001)
            await with_timeout(events.read())
            for connection in *ids.values(), "99-0-1", "0-4000000000-1", "x":
                self.assertIn("connection_not_found", await self.admin(broker, "connections", "--close", connection, "--yes", code=1))
            await broker.publish("r", row(1))
            self.assertEqual(await receive_ids(kept, 1), [1])

    async def test_dropped_subscriber_is_named_in_the_log(self):
        async with Broker(stream("r", A, max_backlog=100)) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            self.addCleanup(peer.abort)
            await until_dropped(broker, rows(0, 50, WIDE))
            await broker.stop()
            self.assertRegex(broker.log_path.read_text(), f'too slow.*"stream":"r","address":"{address(peer.transport)}"')


class ConnectionAccessTests(AuthTestCase):
    async def test_listing_names_principals_and_needs_a_control_grant(self):
        peer, _ = await self.broker.attach("r", headers=basic("ann"))
        self.addCleanup(peer.close)
        connection = json.loads(self.broker.tool("connections", "--json"))
        self.assertEqual(connection["principal"], "ann")
        for operation, body in ("connections", {"stream": "r"}), ("disconnect", {"id": connection["id"]}):
            answer = await http(self.port, "POST", f"/v1/admin/{operation}", headers=basic("ann"), body=json.dumps(body).encode())
            self.assertEqual(answer.code, 403)
