"""Connections still in the accept queue at shutdown get a response, because the official client does not retry a reset."""

import signal
import socket
import subprocess
import tempfile
from pathlib import Path

from harness.ws import upgrade
from security.auth_fixtures import allow_many_sockets
from support.broker import ADAPTER, TIMEOUT_S, TWO_CORES, A, Broker, eventually, stream
from support.paused_threads import PRESIZED_ARENAS, PausedThreadTestCase, paused_thread


class AcceptQueueAtShutdown(PausedThreadTestCase):
    async def test_connections_in_the_accept_queue_are_answered(self):
        async with Broker(stream("r", A), args=TWO_CORES, prefix=PRESIZED_ARENAS, stop_timeout_s=4 * TIMEOUT_S) as broker:
            call = await self.ready_caller(broker)
            with paused_thread(broker, "shard-0"):
                # More connections than one accept batch.
                callers = [self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S)) for _ in range(100)]
                for caller in callers:
                    caller.sendall(upgrade("/r?publish", broker.port))
                broker.signal(signal.SIGTERM)
                await eventually(lambda: call("GET", "/readyz") != 200, "shutdown did not progress")
            self.assertEqual([caller.recv(12) for caller in callers], [b"HTTP/1.1 101"] * len(callers))

    async def test_connections_beyond_the_limit_are_answered(self):
        async with Broker(stream("r", A), args=TWO_CORES, max_connections=20, stop_timeout_s=4 * TIMEOUT_S) as broker:
            broker.freeze()
            callers = [self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S)) for _ in range(300)]
            for caller in callers:
                caller.sendall(upgrade("/r?publish", broker.port))
            broker.signal(signal.SIGTERM)
            broker.signal(signal.SIGCONT)
            self.assertEqual([caller.recv(12) for caller in callers], [b"HTTP/1.1 101"] * len(callers))

    async def test_connections_on_an_activation_socket_stay_queued_for_the_next_broker(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (home / "streamcast.toml").write_text("max_connections = 1\n")
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0), backlog=2_000))
        socket_activation = "prlimit", "--nofile=256", "sh", "-c", 'LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3<&0 </dev/null >log 2>&1', "sh"
        process = self.enterContext(subprocess.Popen([*socket_activation, ADAPTER.program(), *TWO_CORES], stdin=listener, cwd=home))
        self.addCleanup(process.kill)
        with socket.create_connection(listener.getsockname(), TIMEOUT_S) as first:
            first.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            self.assertEqual(first.recv(12), b"HTTP/1.1 200")
        # With these limits, the broker needs about a minute to accept and evict so many silent connections.
        allow_many_sockets()
        callers = [self.enterContext(socket.create_connection(listener.getsockname(), TIMEOUT_S)) for _ in range(2_000)]
        process.terminate()
        self.assertEqual(process.wait(TIMEOUT_S), 0)
        listener.settimeout(TIMEOUT_S)
        waiting, address = listener.accept()
        waiting.close()
        self.assertIn(address, [caller.getsockname() for caller in callers])
