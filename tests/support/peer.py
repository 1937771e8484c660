"""A WebSocket client for load tests that returns received payloads in batches.

The conformance suite's client reports one event at a time, which is too slow for tens of thousands of frames a second.
"""

import asyncio
import json
import struct

from harness.ws import BINARY, CLOSE, PING, PONG, TEXT, frame, upgrade


class Closed(Exception):
    """The connection has ended. `code` is None if there was no close frame."""

    def __init__(self, code: int | None, reason: str = ""):
        super().__init__(f"{code} {reason}".strip())
        self.code, self.reason = code, reason


class Refused(Exception):
    """The server answered the upgrade request with a status other than 101."""


class Peer(asyncio.Protocol):
    """One WebSocket client connection."""

    def __init__(self):
        self.transport: asyncio.Transport | None = None
        self.buffer = bytearray()
        self.frames: list[bytes] = []
        self.data_opcodes = (TEXT,)
        self.upgraded = False
        self.ended: Exception | None = None
        self.wake = asyncio.Event()
        self.writable = asyncio.Event()
        self.writable.set()

    @classmethod
    async def open(cls, port: int, target: str, *, receive_buffer: int | None = None, headers: dict | None = None, tls=None) -> "Peer":
        """Connects and upgrades, over TLS if `tls` is an SSL context. Raises OSError, Closed or Refused on failure."""
        import socket

        loop = asyncio.get_running_loop()
        sock = socket.socket()
        sock.setblocking(False)
        if receive_buffer is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        try:
            await loop.sock_connect(sock, ("127.0.0.1", port))
            _, peer = await loop.create_connection(cls, sock=sock, ssl=tls, server_hostname=tls and "localhost")
        except OSError:
            sock.close()
            raise
        if "format=arrow" in target:
            peer.data_opcodes = (TEXT, BINARY)
        peer.transport.write(upgrade(target, port, headers))
        while not peer.upgraded:
            await peer._wait()
        return peer

    def send(self, payload: bytes) -> None:
        """Queue one text frame."""
        if not self.transport.is_closing():
            self.transport.write(frame(TEXT, payload))

    async def drained(self) -> None:
        await self.writable.wait()

    async def take(self) -> list[bytes]:
        """All payloads received since the last call, at least one. Raises Closed after the last."""
        while not self.frames:
            await self._wait()
        taken, self.frames = self.frames, []
        return taken

    async def first(self) -> bytes:
        """Returns the next payload, waiting for it if necessary."""
        while not self.frames:
            await self._wait()
        return self.frames.pop(0)

    def close(self, code: int = 1000) -> None:
        """Sends a close frame and closes the socket without reading further."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(frame(CLOSE, struct.pack(">H", code)))
            self.transport.close()

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    async def _wait(self) -> None:
        if self.ended is not None:
            raise self.ended
        self.wake.clear()
        await self.wake.wait()

    # -- asyncio.Protocol ---------------------------------------------------

    def connection_made(self, transport) -> None:
        self.transport = transport

    def connection_lost(self, exc) -> None:
        self._end(Closed(None, str(exc or "")))

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        if not self.upgraded and not self._head():
            return
        self._frames()
        self.wake.set()

    def _end(self, reason: Exception) -> None:
        self.ended = self.ended or reason
        self.writable.set()
        self.wake.set()

    def _head(self) -> bool:
        end = self.buffer.find(b"\r\n\r\n")
        if end < 0:
            return False
        line = bytes(self.buffer[: self.buffer.find(b"\r\n")])
        del self.buffer[: end + 4]
        if not line.startswith(b"HTTP/1.1 101"):
            self._end(Refused(line.decode("latin-1")))
            return False
        self.upgraded = True
        return True

    def _frames(self) -> None:
        buffer, at, size = memoryview(self.buffer), 0, len(self.buffer)
        while size - at >= 2:
            opcode, length, start = buffer[at] & 0x0F, buffer[at + 1], at + 2
            if length == 126:
                start += 2
            elif length == 127:
                start += 8
            if size < start:
                break
            if length > 125:
                length = int.from_bytes(buffer[at + 2 : start], "big")
            if size < start + length:
                break
            payload = buffer[start : start + length].tobytes()
            at = start + length
            if opcode in self.data_opcodes:
                self.frames.append(payload)
            elif opcode == PING:
                self.transport.write(frame(PONG, payload))
            elif opcode == CLOSE:
                code = int.from_bytes(payload[:2], "big") if len(payload) >= 2 else 1005
                self._end(Closed(code, payload[2:].decode("utf-8", "replace")))
                self.transport.write(frame(CLOSE, payload[:2]))
                self.transport.close()
        buffer.release()
        del self.buffer[:at]


def parsed(payloads: list[bytes]) -> list:
    """Parses all payloads with one `json.loads` call. Sentinels between them verify that each is exactly one JSON value."""
    sentinel = -918_273_645
    values = json.loads(b"[%b]" % (b",%d," % sentinel).join(payloads))
    assert len(values) == 2 * len(payloads) - 1 and values[1::2] == [sentinel] * (len(payloads) - 1), "a payload is not exactly one JSON value"
    return values[::2]
