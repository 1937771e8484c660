"""The load on one stream: official and raw WebSocket clients, keyed inserts and erasures."""

import asyncio
import http.client
import inspect
import io
import itertools
import json
import random
import re
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import streamcast
import websockets

from cluster.ledger import Ledger, schema
from support.cluster import TIMEOUT_S, Cluster, Service

#: Mean pause between two requests of a publisher, and between two erasures.
PAUSE_S, ERASURE_PAUSE_S = 0.4, 5
#: Time after which a client first gives up on a request. HTTP clients double it, so that a slow machine makes progress.
PATIENCE_S = 2
#: Close codes after which a client should reconnect.
TEMPORARY = {1001, 1011, 1012, 1013}
#: A request that was stuck in a frozen or partitioned node can supersede a newer connection of the same publisher.
SUPERSEDED = 4409
OFFICIAL = {"backoff": (0.1, 0.3), "poll_every": 1, "ping_interval": 1, "ping_timeout": 5, "close_timeout": 1}


def note(text: str) -> None:
    """Prints a line of the history, with the time in UTC, as in the nodes' logs."""
    now = time.time()
    print(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03} {text}", flush=True)


async def eventually(condition, failure: str, interval_s: float = 0.1):
    """Polls `condition`, which may be asynchronous, until it returns a true value, and returns that."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        result = condition()
        if result := (await result if inspect.isawaitable(result) else result):
            return result
        assert time.monotonic() < deadline, f"{failure} after {TIMEOUT_S} s"
        await asyncio.sleep(interval_s)


class Load:
    """The clients of one stream. An exception in any of their tasks is a test failure."""

    def __init__(self, cluster: Cluster, stream: str, seed: int, api_key: str):
        self.cluster, self.stream, self.random = cluster, stream, random.Random(f"{seed} {stream}")
        self.ledger, self.path = Ledger(stream), f"/v1/streams/{stream}"
        self.headers = {"Authorization": f"Bearer {api_key}"}
        self.options = OFFICIAL | {"additional_headers": self.headers}
        self.is_stopping, self.migrations = False, 0
        self.publishers: list[asyncio.Task] = []
        self.subscribers: list[asyncio.Task] = []
        #: The offset after the last row that each subscriber received.
        self.positions: dict[str, int] = {}
        #: The rows that were erased.
        self.secrets: list[dict] = []

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        """Returns once the inbox is connected, because it does not retry its first connection."""
        nodes = self.cluster.nodes
        # A read from the earliest row omits the markers before it, so the first row must not be erased.
        await self.insert("first", 1, 1)
        publishers = [self.outbox(), self.keyed_inserts(), self.erasures(), self.numbered_publisher(), *map(self.plain_publisher, nodes)]
        self.publishers = [tasks.create_task(client) for client in publishers]
        self.subscribers = [tasks.create_task(client) for client in (self.inbox(), *map(self.subscriber, nodes))]
        await eventually(lambda: "inbox" in self.positions, "the inbox is not connected")

    async def stop(self) -> int:
        """Lets the publishers finish, inserts a last row, waits until every subscriber has it, and returns its offset."""
        self.is_stopping = True
        await asyncio.wait(self.publishers)
        last = (await self.insert("last", 1, 1))["offset"]
        for name in self.positions:
            await eventually(lambda: self.positions[name] > last, f"{self.stream}: {name} has not reached offset {last}")
        for task in self.subscribers:
            task.cancel()
        return last

    async def pause(self, mean_s: float = PAUSE_S) -> bool:
        """Waits for a random time, and returns whether the client should continue."""
        until = time.monotonic() + self.random.uniform(0, 2 * mean_s)
        while not self.is_stopping and (left := until - time.monotonic()) > 0:
            await asyncio.sleep(min(left, 1))
        return not self.is_stopping

    def uri(self, server: Service, query: str = "") -> str:
        return f"ws://{server.address}/{self.stream}{query}"

    @asynccontextmanager
    async def store(self, name: str):
        store = await streamcast.SqliteStore.open(str(self.cluster.directory / f"{self.stream}-{name}.db"))
        try:
            yield store
        finally:
            await store.close()

    async def outbox(self) -> None:
        self.ledger.exactly_once.add("outbox")
        uri = self.uri(self.cluster.proxy)
        async with self.store("outbox") as store, streamcast.outbox(uri, publisher="outbox", store=store, notice=lambda _: None, **self.options) as outbox:
            while await self.pause():
                async with store.transaction() as tx:
                    await outbox.send_many(self.ledger.send("outbox", self.ledger.sent["outbox"] + 1, self.random.randint(1, 3)), tx=tx)
            await outbox.flush(TIMEOUT_S)
            self.ledger.stored["outbox"] = self.ledger.sent["outbox"]

    async def inbox(self) -> None:
        uri = self.uri(self.cluster.proxy)
        async with self.store("inbox") as store, streamcast.inbox(uri, subscriber="inbox", store=store, offset=1, **self.options) as inbox:
            self.positions["inbox"] = 1
            while True:
                batch, _ = await inbox.recv_many(1000)
                for offset, stamp, row in batch:
                    self.ledger.show("inbox", self.positions["inbox"], offset, stamp, row)
                    self.positions["inbox"] = offset + 1
                await inbox.commit()
                await asyncio.sleep(PAUSE_S)

    async def session(self, node: Service, query: str, work, also_temporary=()) -> None:
        """Connects to a node and runs `work(socket, greeting)` until it returns or the connection fails temporarily."""
        socket = None
        try:
            socket = await websockets.connect(self.uri(node, query), additional_headers=self.headers,
                                              open_timeout=PATIENCE_S, ping_interval=None, compression=None)
            await work(socket, await self.receive(socket))
        except websockets.ConnectionClosed as closed:
            assert closed.rcvd is None or closed.rcvd.code in {*TEMPORARY, *also_temporary}, f"{self.stream}{query} on {node.name}: {closed}"
        except (OSError, websockets.InvalidMessage):
            # The node is down, was killed in the handshake, or is too slow. TimeoutError is an OSError.
            pass
        finally:
            if socket:
                socket.transport.abort()

    @staticmethod
    async def receive(socket):
        # Long enough for a request to wait in a frozen leader until it is thawed.
        async with asyncio.timeout(5 * PATIENCE_S):
            return json.loads(await socket.recv())

    async def publish(self, socket, who: str, first: int, is_numbered: bool) -> int:
        """Sends one frame, waits for its acknowledgement, and returns the next row number."""
        rows, sent_at = self.ledger.send(who, first, self.random.randint(1, 3)), time.monotonic()
        await socket.send(json.dumps([first, rows] if is_numbered else rows))
        reply = await self.receive(socket)
        # A replaced leader may notice first that it has lost the stream's tables.
        if reply.get("error") == "commit_failed":
            self.ledger.refused += [] if is_numbered else rows
            return first
        assert "ok" in reply, f"{self.stream}: {who} got {reply} for {rows}"
        self.ledger.acknowledge(rows, reply["ok"], 0 if "dup" in reply else sent_at)
        return first + len(rows)

    async def plain_publisher(self, node: Service) -> None:
        """Stays on one node, and never repeats a row."""
        who = f"plain-{node.name}"

        async def work(socket, _greeting) -> None:
            while await self.pause():
                await self.publish(socket, who, self.ledger.sent[who] + 1, is_numbered=False)

        while await self.pause():
            await self.session(node, "?publish", work)

    async def numbered_publisher(self) -> None:
        """Moves from node to node, so that a replaced leader is asked for a mark that its successor has advanced."""
        who = "numbered"
        self.ledger.exactly_once.add(who)

        async def work(socket, greeting) -> None:
            mark = greeting["publisher"]["last_seq"]
            self.ledger.check_mark(who, mark, node.name)
            # Some rows are sent again although they are stored.
            first = max(1, mark + 1 - self.random.randint(0, 2))
            for _ in range(2):
                first = await self.publish(socket, who, first, is_numbered=True)

        for node in itertools.cycle(self.cluster.nodes):
            if not await self.pause():
                return
            try:
                async with asyncio.timeout(2 * PATIENCE_S):
                    await self.session(node, f"?publish&publisher={who}", work, [SUPERSEDED])
            except TimeoutError:
                pass

    async def subscriber(self, node: Service) -> None:
        """Stays on one node. It starts at its last row, before it, or at the newest offset of any node, which this one may lack."""
        name = f"subscriber on {node.name}"
        self.positions[name] = 1

        async def work(socket, _greeting) -> None:
            for _ in range(self.random.randint(20, 500)):
                offset, stamp, row = await self.receive(socket)
                self.ledger.show(name, self.positions[name], offset, stamp, row)
                self.positions[name] = offset + 1

        while True:
            await self.session(node, f"?offset={self.positions[name]}", work)
            await asyncio.sleep(PAUSE_S)
            if not self.is_stopping:
                resume = self.positions[name]
                self.positions[name] = self.random.choice([resume, resume, max(1, resume - 100), self.ledger.highest_offset + 1])

    async def request(self, method: str, path: str, body: dict | None = None) -> dict:
        """Sends an idempotent request through HAProxy until it gets a final answer, which must be a success."""
        server, data = self.cluster.proxy, json.dumps(body).encode() if body else b""
        headers = self.headers | {"Host": server.address, "Connection": "close", "Content-Type": "application/json", "Content-Length": len(data)}
        head = f"{method} {path} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"
        patience_s = PATIENCE_S

        async def attempt() -> dict | None:
            nonlocal patience_s
            try:
                async with asyncio.timeout(patience_s):
                    reader, writer = await asyncio.open_connection(server.host.address, server.port)
                    try:
                        writer.write(head.encode() + data)
                        received = await reader.read()
                    finally:
                        writer.transport.abort()
                response = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(received)))
                response.begin()
                text = response.read()
            except TimeoutError:
                patience_s = min(2 * patience_s, 16)
                return None
            except (OSError, http.client.HTTPException):
                return None
            # HAProxy answers 502 and 504. A migration writes files, so it fails while the leader's disk or bucket refuses them.
            is_refused = path == "/v1/admin/migrate" and (response.status == 507 or re.search(rb"No space left|disk is full|access denied", text))
            assert is_refused or response.status in (200, 429, 502, 503, 504), f"{method} {path} {body}: {response.status} {text}"
            return json.loads(text) if response.status == 200 else None

        return await eventually(attempt, f"{method} {path} has not succeeded")

    async def migrate(self) -> None:
        """Adds a column. A migration that was interrupted is repeated."""
        await self.request("POST", "/v1/admin/migrate", {"stream": self.stream, "schema": schema(self.migrations + 1)})
        self.migrations += 1
        note("  migrated")

    async def insert(self, who: str, first: int, count: int) -> dict:
        rows, sent_at = self.ledger.send(who, first, count), time.monotonic()
        body = {"entries": rows, "idempotencyKey": f"{who}-{first}"}
        answer = await self.request("POST", f"{self.path}/entries", body)
        # A duplicate does not show that the group accepts rows.
        self.ledger.acknowledge(rows, range(answer["offset"], answer["offset"] + count), 0 if answer["duplicate"] else sent_at)
        return answer

    async def keyed_inserts(self) -> None:
        """Also repeats earlier requests, whose receipts may come from another leader."""
        self.ledger.exactly_once.add("keyed")
        offsets = {}
        while await self.pause():
            is_repeated = offsets and self.random.random() < 0.2
            first = self.random.choice(list(offsets)[-50:]) if is_repeated else self.ledger.sent["keyed"] + 1
            answer = await self.insert("keyed", first, 2)
            assert offsets.setdefault(first, answer["offset"]) == answer["offset"], f"{self.stream}: the key of row {first} was forgotten"

    async def erasures(self) -> None:
        while True:
            answer = await self.insert_secret("secret")
            await self.pause(ERASURE_PAUSE_S)
            await self.erase(answer)
            if self.is_stopping:
                return

    async def insert_secret(self, name: str) -> dict:
        """Inserts a row that will be erased. No other stream has its text."""
        who = f"{name}-of-{self.stream}"
        answer = await self.insert(who, self.ledger.sent[who] + 1, 1)
        self.secrets.append(self.ledger.acknowledged[answer["offset"]])
        return answer

    async def erase(self, inserted: dict) -> None:
        offset = inserted["offset"]
        selection = self.random.choice([{"entryIds": [inserted["entries"][0]["id"]]}, {"where": self.ledger.acknowledged[offset]}])
        answer = await self.request("POST", f"{self.path}/erasures", {**selection, "idempotencyKey": f"erase-{offset}"})
        assert answer["erased"] == 1, f"{self.stream}: the erasure of offset {offset} by {selection} got {answer}"
        self.ledger.erased.add(offset)
