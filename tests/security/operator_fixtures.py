"""HTTP requests on sockets that belong to other local users."""

import json
import os
import socket
import unittest

from security.auth_fixtures import conditions, request
from support.broker import TIMEOUT_S

OWNER, STRANGER = 61_001, 61_002
CLOSE = {"Connection": "close"}
needs_root = unittest.skipUnless(os.geteuid() == 0, "needs root to act as other users")


def call(method: str, path: str, body: dict | None = None) -> bytes:
    sent = b"" if body is None else json.dumps(body).encode()
    return request(method, path, conditions(path) | CLOSE | {"Content-Length": len(sent)}, sent)


def connect(port: int, uid: int) -> socket.socket:
    """Returns a connection whose socket belongs to `uid`."""
    peer = socket.socket()
    os.fchown(peer.fileno(), uid, -1)
    peer.settimeout(TIMEOUT_S)
    peer.connect(("127.0.0.1", port))
    return peer


def status_as(port: int, sent: bytes, uid: int = os.geteuid()) -> int:
    with connect(port, uid) as peer, peer.makefile("rb") as answer:
        peer.sendall(sent)
        return int(answer.readline().split()[1])
