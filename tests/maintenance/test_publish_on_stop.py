"""Writes acknowledged while a stream or the broker is stopping are reflected in the Iceberg table."""

import asyncio
import http.client
import json
import socket
import time
from contextlib import closing, suppress

from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, offsets_of
from support.lake_case import AsyncCase


class GracefulStopTests(AsyncCase):
    async def test_inserts_acknowledged_before_shutdown_are_published(self):
        def insert() -> None:
            with closing(Api(broker.port)) as api, suppress(OSError, http.client.HTTPException):
                while (answer := api.insert("t", [{"id": 1}])).status == 200:
                    answered.append(answer.json["offset"])

        with LakeBroker(lake="", head="stop_timeout_s = 60") as broker:
            answered = []
            inserting = asyncio.create_task(asyncio.to_thread(insert))
            while len(answered) < 10 and not inserting.done():
                await asyncio.sleep(0.05)
            broker.stop()
            await inserting
            self.assertEqual(broker.published(), answered)

    async def test_erasures_acknowledged_during_stream_stop_are_applied_to_table(self):
        with LakeBroker(lake="", head="[registry]") as broker, closing(Api(broker.port)) as api:
            self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema()))
            peers = []
            for entry in api.insert("s", [{"id": id} for id in range(101)]).json["entries"][1:]:
                body = json.dumps({"entryIds": [entry["id"]]}).encode()
                peers.append(self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S)))
                peers[-1].sendall(b"POST /v1/streams/s/erasures HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body) + body[:-1])
            time.sleep(0.3)
            headers = {"If-Match": api.get("/control/v1/streams/s").headers["etag"], "Idempotency-Key": "stop", "Content-Type": "application/json"}
            self.assertEqual(api.call("PUT", "/control/v1/streams/s/desired", {"state": "stopped"}, headers).status, 202)
            erased = 0
            for peer in peers:
                peer.sendall(b"}")
                erased += peer.recv(4096).startswith(b"HTTP/1.1 200")
                time.sleep(0.002)
            self.assertTrue(broker.control("stop", "s"))
            broker.stop()
            self.assertEqual(len(offsets_of(broker.root / "s/s/published/s")), 101 - erased)
