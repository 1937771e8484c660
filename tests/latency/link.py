"""A long link, in a network namespace of this process: who connects to FAR reaches the same port of 127.0.0.1, and every packet takes its time.

Not every kernel has netem, so packets go through a TUN device and come back with their addresses exchanged, which leaves their checksums right.
"""

import collections
import ctypes
import fcntl
import functools
import os
import select
import socket
import struct
import threading
import time
import unittest

FAR = "127.9.0.2"
ONE_WAY_S = 0.1
CLONE_NEWNET = 0x40000000
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
SIOCSIFFLAGS, SIOCSIFADDR, SIOCSIFDSTADDR, SIOCSIFNETMASK, SIOCSIFTXQLEN, UP = 0x8914, 0x8916, 0x8918, 0x891C, 0x8943, 1


@functools.cache
def open_link() -> None:
    """From here on the process and its children have no other network. Skips the test where that cannot be."""
    try:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "no network namespace")
        # A device is of the namespace in which its file was opened.
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", TUN_WITHOUT_HEADER))
        with open("/proc/sys/net/ipv4/conf/far/route_localnet", "w") as setting:
            setting.write("1")
    except OSError as error:
        raise unittest.SkipTest(f"needs /dev/net/tun, and root: {error}") from None
    with socket.socket() as handle:
        for name, request, value in [
            (b"lo", SIOCSIFFLAGS, struct.pack("H", UP)),
            (b"lo", SIOCSIFNETMASK, address("255.255.255.0")),
            (b"far", SIOCSIFADDR, address("127.0.0.1")),
            (b"far", SIOCSIFDSTADDR, address(FAR)),
            (b"far", SIOCSIFTXQLEN, struct.pack("i", 10_000)),
            (b"far", SIOCSIFFLAGS, struct.pack("H", UP)),
        ]:
            fcntl.ioctl(handle, request, struct.pack("16s24s", name, value))
    threading.Thread(target=carry, args=[device], daemon=True).start()


def address(text: str) -> bytes:
    return struct.pack("HH4s", socket.AF_INET, 0, socket.inet_aton(text))


def carry(device: int) -> None:
    under_way = collections.deque()
    while True:
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(device, under_way.popleft()[1])
        patience = max(0, under_way[0][0] - time.monotonic()) if under_way else None
        if select.select([device], [], [], patience)[0] and (packet := os.read(device, 65_536))[0] >> 4 == 4:
            under_way.append((time.monotonic() + ONE_WAY_S, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]))
