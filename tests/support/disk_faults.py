"""Helpers for tests that exhaust the blocks or inodes of a disk."""

import contextlib
import itertools
import os
import subprocess
from pathlib import Path

from support.broker import Broker, eventually, http
from support.disks import fill


#: Settings that turn off the disk guard, so that writes reach the full disk.
UNGUARDED = {"disk_low_bytes": 0, "disk_reserve_bytes": 0}


async def fill_all(disk: Path, broker: Broker, leave: int = 0) -> None:
    """Fills the disk, leaving only the preallocated WAL and `leave` bytes."""
    await eventually(lambda: (broker.root / "journal.db-wal").stat().st_size >= 20 << 20, "the WAL was not fully preallocated")
    fill(disk, leave)


NUMBERS = itertools.count()


async def create(broker: Broker, name: str) -> int:
    return (await http(broker.port, "POST", "/v1/streams", body=b'{"name":"%s"}' % name.encode())).code


def take_inodes(disk: Path) -> None:
    """Uses up the disk's inodes with empty files in its `crumbs` directory."""
    with contextlib.suppress(OSError):
        while True:
            (disk / "crumbs" / str(next(NUMBERS))).touch()


def use_up_inodes(disk: Path) -> None:
    (disk / "crumbs").mkdir()
    if subprocess.run(["stat", "-f", "-c", "%T", disk], capture_output=True, text=True).stdout.strip() == "tmpfs":
        subprocess.run(["mount", "-o", "remount,nr_inodes=4096", disk], check=True)
    take_inodes(disk)
    assert os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize > 8 << 20, "the disk is out of bytes as well as inodes"
