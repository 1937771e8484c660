"""Declared streams between two states: the observed state, and the close code for clients that connect meanwhile."""

import asyncio
import contextlib
import json
import time
import uuid
from collections import Counter
from http.client import HTTPConnection

import streamcast
from websockets.asyncio.client import ClientConnection

from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, Closed, eventually, row, with_timeout
from support.cli_case import CliTestCase
from support.paused_threads import PRESIZED_ARENAS, paused_thread
from support.table_fixtures import WIDER, schema_file

STREAM = "/control/v1/streams/r"


class StreamStateTransitions(CliTestCase):
    """Pausing the writer keeps an operation in progress. HTTP calls block the event loop, and so every client."""

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(args=TWO_CORES, registry={}, prefix=PRESIZED_ARENAS))
        await self.control(self.broker, "create", "r", "--schema", schema_file(self.broker, A), "--exactly-once")
        self.api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", self.broker.port, timeout=TIMEOUT_S)))

    def view(self) -> dict:
        self.api.request("GET", STREAM)
        return json.loads(self.api.getresponse().read())

    def ask(self, body: dict) -> None:
        fields = {"If-Match": f'"{self.view()["revision"]}"', "Idempotency-Key": uuid.uuid4().hex, "Content-Type": "application/json"}
        method, path = ("PUT", "desired") if "state" in body else ("POST", "migrations")
        self.api.request(method, f"{STREAM}/{path}", json.dumps(body), fields)
        with self.api.getresponse() as answer:
            self.assertEqual(answer.status, 202, answer.read())

    @contextlib.contextmanager
    def in_progress(self, body: dict):
        """Requests an operation, and pauses the writer after it has stored the request but before the operation starts."""
        with contextlib.ExitStack() as stack:
            with paused_thread(self.broker, "registry"):
                self.ask(body)
                stack.enter_context(paused_thread(self.broker, "sc-writer"))
            yield

    def wait_for_state(self, state: str, is_pending: bool = False) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while ((view := self.view())["observed"]["state"], bool(view["pending"])) != (state, is_pending):
            self.assertLess(time.monotonic(), deadline, f"the stream did not become {state}: {view}")
            time.sleep(0.01)

    async def test_each_transition_is_reported_and_clients_are_closed_with_1001(self):
        migration = {"stream_id": self.view()["stream_id"], "schema": WIDER, "sort_by": []}
        for body, meanwhile, then in [
            ({"state": "stopped"}, "stopping", "stopped"),
            (migration, "migrating", "stopped"),
            ({"state": "serving"}, "starting", "serving"),
            ({"state": "stopped"}, "stopping", "stopped"),
            ({"state": "retired"}, "retiring", "retired"),
        ]:
            with self.in_progress(body):
                self.wait_for_state(meanwhile, is_pending=True)
                for query in "?publish", "":
                    with self.assertRaises(Closed) as end:
                        async with asyncio.timeout(TIMEOUT_S):
                            # The state changes to stopping just before connections are rejected.
                            while True:
                                (await self.broker.attach("r", query))[0].close()
                    self.assertEqual(end.exception.code, 1001, (meanwhile, query))
            self.wait_for_state(then)

    async def test_outbox_and_inbox_resume_when_the_stream_is_served_again(self):
        """They must not reconnect while the stream is fully stopped, which would close them with 4404."""
        stores = [await streamcast.SqliteStore.open(str(self.broker.home / name)) for name in ("out.db", "in.db")]
        for store in stores:
            self.addAsyncCleanup(store.close)
        uri, connections = self.broker.uri("r"), Counter()

        def counted(who: str) -> dict:
            def connection(*args, **how):
                connections[who] += 1
                return ClientConnection(*args, **how)

            return {"create_connection": connection, "backoff": [0.02], "poll_every": 0.05}

        async with (
            streamcast.outbox(uri, publisher="p", store=stores[0], **counted("outbox")) as outbox,
            streamcast.inbox(uri, subscriber="s", store=stores[1], **counted("inbox")) as inbox,
        ):

            async def passes(number: int) -> None:
                async with stores[0].transaction() as tx:
                    await outbox.send(json.loads(row(number)), tx=tx)
                await outbox.flush(TIMEOUT_S)
                offset, _, value, _ = await with_timeout(inbox.recv())
                self.assertEqual((offset, value["id"]), (number, number))
                await inbox.commit()

            await passes(1)
            self.ask({"state": "stopped"})
            self.wait_for_state("stopped")
            with self.in_progress({"state": "serving"}):
                self.wait_for_state("starting", is_pending=True)
                second = asyncio.create_task(passes(2))
                await eventually(lambda: min(connections.values()) >= 3, "not every client connected three times")
            await second
