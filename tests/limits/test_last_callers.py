"""Who has connected when a stop begins gets an answer: a reset ends the official client for good."""

import contextlib
import signal
import socket
import time
import unittest
from http.client import HTTPConnection

from broker import A, PATIENCE_S, TWO_CORES, Broker, Case, stream
from harness.ws import upgrade
from test_late_shard import CALM_ALLOCATOR, held


class LastCallers(Case):
    async def test_those_who_wait_at_the_listener_are_answered(self):
        async with Broker(stream("r", A), args=TWO_CORES, prefix=CALM_ALLOCATOR, stop_timeout_s=4 * PATIENCE_S) as broker:
            await broker.ready()
            # One connection for all calls: a new one would have to be accepted by the shard.
            api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)))

            def is_ready() -> bool:
                api.request("GET", "/readyz")
                with api.getresponse() as answer:
                    answer.read()
                    return answer.status == 200

            self.assertTrue(is_ready())
            with held(broker, "shard-0"):
                # More than it accepts in a row.
                callers = [self.enterContext(socket.create_connection(("127.0.0.1", broker.port), PATIENCE_S)) for _ in range(100)]
                for caller in callers:
                    caller.sendall(upgrade("/r?publish", broker.port))
                broker.signal(signal.SIGTERM)
                deadline = time.monotonic() + PATIENCE_S
                while is_ready():
                    self.assertLess(time.monotonic(), deadline, "it does not stop")
            self.assertEqual([caller.recv(12) for caller in callers], [b"HTTP/1.1 101"] * len(callers))


if __name__ == "__main__":
    unittest.main()
