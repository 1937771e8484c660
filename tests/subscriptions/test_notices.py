"""Control messages on a plain connection, and many subscribers with their own prefixes."""

import json

from websockets.asyncio.client import connect

from support.broker import A, AsyncTestCase, Broker, row, rows, stream, with_timeout


async def receive(socket, count):
    return [json.loads(await with_timeout(socket.recv())) for _ in range(count)]


class Notices(AsyncTestCase):
    async def test_the_control_subprotocol_marks_the_end_of_the_replay(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 2))
            offered = ["streamcast.control.2", "streamcast.control.1"]
            async with connect(broker.uri("r", "?offset=1"), subprotocols=offered, proxy=None) as socket:
                (greeting,) = await receive(socket, 1)
                await broker.publish("r", row(3))
                first, second, end, live = await receive(socket, 4)
                self.assertEqual((socket.subprotocol, greeting["control"]), (offered[1], ["replay_end"]))
                self.assertEqual((first[0], second[0], end, live[0]), (1, 2, {"control": "replay_end", "end_offset": 3}, 3))
            async with connect(broker.uri("r"), subprotocols=offered[:1], proxy=None) as socket:
                self.assertIsNone(socket.subprotocol)

    async def test_a_quiet_filter_learns_its_position(self):
        async with Broker(stream("r", A)) as broker, connect(broker.uri("r", '?control=position&where={"id":-1}'), proxy=None) as socket:
            await receive(socket, 1)
            await broker.publish("r", rows(1, 5))
            while (notice := (await receive(socket, 1))[0]) != {"control": "position", "offset": 6}:
                self.assertLess(notice["offset"], 6)

    async def test_each_of_many_prefixes_gets_its_own_rows(self):
        names = [f"{number % 1000:03}-{number}" for number in range(5000)]
        async with Broker(stream("r", A)) as broker, connect(broker.uri("", "?multiplex"), proxy=None) as socket:
            for number in range(1000):
                await socket.send(json.dumps({"op": "subscribe", "id": number, "stream": "r", "where": {"name": {"prefix": f"{number:03}"}}}))
            await receive(socket, 1 + 2 * 1000)
            await broker.publish("r", *(f"[{','.join(row(1, name) for name in names[start : start + 500])}]" for start in range(0, 5000, 500)))
            received, selected = {number: [] for number in range(1000)}, 999
            for _ in names:
                while isinstance(message := (await receive(socket, 1))[0], int):
                    selected = message
                received[selected].append(message[2]["name"])
            self.assertEqual(received, {number: names[number::1000] for number in range(1000)})
