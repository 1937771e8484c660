"""Simulates a link with a 200 ms round trip: a connection to REMOTE_HOST reaches the same port on 127.0.0.1, delayed.

Not every kernel has netem, so packets pass through a TUN device and are reinjected with source and destination swapped,
which keeps their checksums valid.
"""

import collections
import contextlib
import ctypes
import fcntl
import os
import select
import socket
import struct
import threading
import time
import unittest

REMOTE_HOST = "127.9.0.2"
ONE_WAY_S = 0.1
CLONE_NEWNET = 0x40000000
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
SIOCSIFFLAGS, SIOCSIFADDR, SIOCSIFDSTADDR, SIOCSIFNETMASK, SIOCSIFTXQLEN, UP = 0x8914, 0x8916, 0x8918, 0x891C, 0x8943, 1


@contextlib.contextmanager
def delayed_link():
    """Moves this thread, and the processes that it starts, into a network namespace with the link. Needs root."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as cleanup:
        try:
            original = cleanup.enter_context(open("/proc/thread-self/ns/net"))
            if libc.unshare(CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "cannot create a network namespace")
            cleanup.callback(libc.setns, original.fileno(), CLONE_NEWNET)
            # A TUN device belongs to the namespace in which its file was opened.
            device = os.open("/dev/net/tun", os.O_RDWR)
            cleanup.callback(os.close, device)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", TUN_WITHOUT_HEADER))
            with open("/proc/sys/net/ipv4/conf/far/route_localnet", "w") as setting:
                setting.write("1")
        except OSError as error:
            raise unittest.SkipTest(f"needs root and /dev/net/tun: {error}") from None
        configure_interfaces()
        stop = threading.Event()
        forwarder = threading.Thread(target=forward_packets, args=[device, stop])
        forwarder.start()
        cleanup.callback(forwarder.join)
        cleanup.callback(stop.set)
        yield


def configure_interfaces() -> None:
    with socket.socket() as handle:
        for name, request, value in [
            (b"lo", SIOCSIFFLAGS, struct.pack("H", UP)),
            (b"lo", SIOCSIFNETMASK, address("255.255.255.0")),
            (b"far", SIOCSIFADDR, address("127.0.0.1")),
            (b"far", SIOCSIFDSTADDR, address(REMOTE_HOST)),
            (b"far", SIOCSIFTXQLEN, struct.pack("i", 10_000)),
            (b"far", SIOCSIFFLAGS, struct.pack("H", UP)),
        ]:
            fcntl.ioctl(handle, request, struct.pack("16s24s", name, value))


def address(text: str) -> bytes:
    return struct.pack("HH4s", socket.AF_INET, 0, socket.inet_aton(text))


def forward_packets(device: int, stop: threading.Event) -> None:
    in_flight = collections.deque()
    while not stop.is_set():
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(device, in_flight.popleft()[1])
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else ONE_WAY_S
        if select.select([device], [], [], timeout)[0] and (packet := os.read(device, 65_536))[0] >> 4 == 4:
            in_flight.append((time.monotonic() + ONE_WAY_S, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]))
