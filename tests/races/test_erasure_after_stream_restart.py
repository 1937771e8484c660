"""Erasure guarantees hold across stopping a stream and serving it again."""

import contextlib
import json
import time
from http.client import HTTPConnection
from urllib.parse import quote

from support.broker import TIMEOUT_S, TWO_CORES, A, Broker, stream
from support.cli_case import CliTestCase
from support.paused_threads import PRESIZED_ARENAS, paused_thread
from support.slow_subscribers import drain
from support.table_fixtures import schema_file


class ErasureAfterStreamRestart(CliTestCase):
    async def test_paused_shard_sends_no_row_erased_after_its_stream_was_served_again(self):
        async with Broker(stream("between", A), args=TWO_CORES, registry={}, prefix=PRESIZED_ARENAS) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            # Reuse one connection: the paused shard accepts no new ones.
            api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)))

            def call(method: str, path: str, headers: dict | None = None, **body) -> dict:
                api.request(method, path, json.dumps(body) if body else None, headers or {})
                with api.getresponse() as answer:
                    response = json.loads(answer.read())
                    self.assertIn(answer.status, (200, 202), response)
                    return response

            def wait_for_state(state: str) -> None:
                revision = call("GET", "/control/v1/streams/r")["revision"]
                headers = {"If-Match": f'"{revision}"', "Idempotency-Key": state, "Content-Type": "application/json"}
                call("PUT", "/control/v1/streams/r/desired", headers, state=state)
                deadline = time.monotonic() + TIMEOUT_S
                while call("GET", "/control/v1/streams/r")["pending"]:
                    self.assertLess(time.monotonic(), deadline, f"the stream did not become {state}")
                    time.sleep(0.1)

            call("GET", "/v1/streams/r")
            subscriber, _ = await broker.attach("r")
            await broker.attach("between", "?where=" + quote('{"id":0}'))
            with paused_thread(broker, "shard-0"):
                call("POST", "/v1/streams/r/entries", entries=[{"id": id, "price": 1} for id in (1, 2, 3)])
                # More rows than the shard handles in one loop iteration.
                for _ in range(64):
                    call("POST", "/v1/streams/between/entries", entries=[{"id": 1, "price": 1}] * 5000)
                wait_for_state("stopped")
                wait_for_state("serving")
                self.assertEqual(call("POST", "/v1/streams/r/erasures", where={"id": 2})["erased"], 1)
            offsets, end = await drain(subscriber)
            self.assertIn("1001", str(end))
            self.assertNotIn(2, offsets)
