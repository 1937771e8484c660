"""Who has connected when a stop begins gets an answer: a reset ends the official client for good."""

import signal
import socket
import unittest

from broker import A, PATIENCE_S, TWO_CORES, Broker, eventually, stream
from harness.ws import upgrade
from test_late_shard import CALM_ALLOCATOR, Late, held


class LastCallers(Late):
    async def test_those_who_wait_at_the_listener_are_answered(self):
        async with Broker(stream("r", A), args=TWO_CORES, prefix=CALM_ALLOCATOR, stop_timeout_s=4 * PATIENCE_S) as broker:
            call = await self.ready_caller(broker)
            with held(broker, "shard-0"):
                # More than it accepts in a row.
                callers = [self.enterContext(socket.create_connection(("127.0.0.1", broker.port), PATIENCE_S)) for _ in range(100)]
                for caller in callers:
                    caller.sendall(upgrade("/r?publish", broker.port))
                broker.signal(signal.SIGTERM)
                await eventually(lambda: call("GET", "/readyz") != 200, "it does not stop")
            self.assertEqual([caller.recv(12) for caller in callers], [b"HTTP/1.1 101"] * len(callers))


if __name__ == "__main__":
    unittest.main()
