"""A client that follows docs/internals/shared-memory.md, and shares no code with the broker or its clients."""

import json
import mmap
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from harness.ws import CLOSE, PING, PONG, TEXT, frame, upgrade
from support.broker import TIMEOUT_S

HEADER_BYTES = 256
#: These are the positions of the header's words.
END, FIRST_VALID, RETIRED = 0, 128, 136
DETACH = 11


def read_frame(read: Callable[[int], bytes]) -> tuple[int, bytes]:
    """Returns the opcode and the payload of a server's frame. `read` takes a number of bytes."""
    first, length = read(2)
    if length >= 126:
        length = int.from_bytes(read(2 if length == 126 else 8), "big")
    return first & 0x0F, read(length)


class Ring:
    """The mapping of a subscribers' ring or a publisher's pipe, with the client's position in it."""

    def __init__(self, file: int, is_pipe: bool):
        self.file, self.inode, self.position = file, os.fstat(file).st_ino, 0
        self.memory = mmap.mmap(file, 0, prot=mmap.PROT_READ | (mmap.PROT_WRITE if is_pipe else 0))
        self.capacity = len(self.memory) - HEADER_BYTES

    def word(self, at: int) -> int:
        with memoryview(self.memory).cast("Q") as words:
            return words[at // 8]

    def set_word(self, at: int, value: int) -> None:
        with memoryview(self.memory).cast("Q") as words:
            words[at // 8] = value

    def holds(self, text: str) -> bool:
        return self.memory.find(text.encode(), 0) >= 0

    def read(self, count: int) -> bytes:
        start = HEADER_BYTES + self.position % self.capacity
        data = self.memory[start : start + count]
        data += self.memory[HEADER_BYTES : HEADER_BYTES + count - len(data)]
        assert self.word(FIRST_VALID) <= self.position, "the reader was overrun"
        self.position += count
        return data

    def write(self, data: bytes) -> None:
        """Appends to a pipe. The tests write too little to reach the end of its buffer."""
        start = HEADER_BYTES + self.position
        self.memory[start : start + len(data)] = data
        self.position += len(data)
        self.set_word(END, self.position)

    def close(self) -> None:
        self.memory.close()
        os.close(self.file)


class RawClient:
    """One connection. It keeps every file that it receives until the end of the `with` block."""

    def __init__(self, path: Path, target: str, token: str | None = None):
        self.is_publisher = "publish" in target
        self.rings: list[Ring] = []
        #: The notice that attached the subscriber, or `None` while its rows come over the socket.
        self.notice: dict | None = None
        #: The messages other than ring notices, and those of them that came from a ring.
        self.messages, self.from_ring = [], []
        self.close_code: int | None = None
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(TIMEOUT_S)
        self.socket.connect(str(path))
        target += "&shared_memory" if "?" in target else "?shared_memory"
        self.socket.sendall(upgrade(target, 80, {"Authorization": token and f"Bearer {token}"}))
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += self._receive(1)
        self.status = int(head.split()[1])
        if self.status == 101:
            self.greeting = self.next()

    def __enter__(self) -> "RawClient":
        return self

    def __exit__(self, *_) -> None:
        self.socket.close()
        while self.rings:
            self.rings.pop().close()

    @property
    def ring(self) -> Ring:
        return self.rings[-1]

    def _receive(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            more, files, _, _ = socket.recv_fds(self.socket, count - len(data), 4)
            self.rings += [Ring(file, self.is_publisher) for file in files]
            if not more:
                raise EOFError("the broker has closed the socket")
            data += more
        return data

    def _step(self) -> None:
        """Handles one frame, from the ring if the subscriber is attached."""
        if self.notice:
            deadline = time.monotonic() + TIMEOUT_S
            while self.ring.word(END) <= self.ring.position:
                assert time.monotonic() < deadline, "the ring has no further frame"
                time.sleep(0.002)
            opcode, payload = read_frame(self.ring.read)
            if opcode != DETACH:
                self.messages.append(json.loads(payload))
                self.from_ring.append(self.messages[-1])
            elif payload in (b"", self.notice["ticket"].to_bytes(8, "little")):
                self.notice = None
            return
        opcode, payload = read_frame(self._receive)
        if opcode == CLOSE:
            self.close_code = int.from_bytes(payload[:2], "big")
        elif opcode == PING:
            self.send(frame(PONG, payload))
        elif opcode == TEXT and payload.startswith(b'{"control":"ring"'):
            self.notice = json.loads(payload)
            self.ring.position = self.notice["position"]
        elif opcode == TEXT:
            self.messages.append(json.loads(payload))

    def next(self):
        """Returns the next message, or `None` after the close frame."""
        count = len(self.messages)
        while len(self.messages) == count and self.close_code is None:
            self._step()
        return self.messages[count] if len(self.messages) > count else None

    def attach(self) -> Ring:
        """Reads until the subscriber is attached to a ring that is not retired."""
        while not self.notice or self.ring.word(RETIRED):
            assert self.close_code is None, self.close_code
            self._step()
        return self.ring

    def wait_for_close(self) -> int:
        while self.close_code is None:
            self._step()
        return self.close_code

    def read_to_end(self) -> None:
        """Receives everything up to the end of the socket, so that any further file arrives."""
        with suppress(EOFError, ConnectionResetError):
            while True:
                self._receive(1)

    def send(self, data: bytes) -> None:
        """Sends bytes through the pipe, if there is one."""
        if self.is_publisher and self.rings:
            self.ring.write(data)
            self.wake()
        else:
            self.socket.sendall(data)

    def wake(self) -> None:
        # A broker that was awake may already have read the pipe and closed the connection.
        with suppress(BrokenPipeError, ConnectionResetError):
            self.socket.send(b"\0")

    def request(self, message):
        self.send(frame(TEXT, json.dumps(message).encode()))
        return self.next()
