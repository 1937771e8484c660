"""Small disks, what fills them, and disks that are away."""

import contextlib
import fcntl
import os
import shutil
import subprocess
import tempfile
import threading
import time
import unittest
from pathlib import Path


@contextlib.contextmanager
def small_disk(mebibytes: int):
    """A directory on an ext4 filesystem of its own (a tmpfs where there are no loop devices). Needs root."""
    home = Path(tempfile.mkdtemp(prefix="disk-"))
    image, mounted = home / "image", home / "mounted"
    mounted.mkdir()
    image.write_bytes(b"")
    os.truncate(image, mebibytes << 20)
    ways = (
        [["mkfs.ext4", "-q", "-F", "-m", "0", str(image)], ["mount", "-o", "loop", str(image), str(mounted)]],
        [["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "none", str(mounted)]],
    )
    for commands in ways:
        if all(shutil.which(c[0]) and subprocess.run(c, capture_output=True).returncode == 0 for c in commands):
            break
    else:
        shutil.rmtree(home)
        raise unittest.SkipTest("no filesystem can be mounted here (root is needed)")
    try:
        yield mounted
    finally:
        for _ in range(50):
            if subprocess.run(["umount", str(mounted)], capture_output=True).returncode == 0:
                break
            time.sleep(0.1)
        else:
            subprocess.run(["umount", "-l", str(mounted)], check=True)
        shutil.rmtree(home)


def fill(disk: Path, leave: int) -> Path:
    """A file that takes all free space but `leave` bytes."""
    ballast = disk / "ballast"
    room = os.statvfs(disk)
    with open(ballast, "wb", buffering=0) as out:
        remaining = room.f_bavail * room.f_frsize - leave
        with contextlib.suppress(OSError):
            while remaining > 0:
                remaining -= out.write(b"\0" * min(remaining, 65_536))
    assert ballast.stat().st_size > 4 << 20, "nothing to free later"
    return ballast


@contextlib.contextmanager
def greedy(disk: Path):
    """Takes what is free on a disk, and what becomes free meanwhile."""
    is_full, over = threading.Event(), threading.Event()

    def take() -> None:
        with open(disk / "greedy", "ab", buffering=0) as out:
            while not over.is_set():
                try:
                    out.write(bytes(1024))
                except OSError:
                    is_full.set()

    thread = threading.Thread(target=take)
    thread.start()
    try:
        assert is_full.wait(60), "the disk never filled"
        yield
    finally:
        over.set()
        thread.join()


@contextlib.contextmanager
def locked(versions: Path):
    """Meanwhile no broker is at work on the documents, or on the table, whose versions are in this directory."""
    with open(versions / ".lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def unmounted(broker, mount: Path | None = None, *idle: Path):
    """The directory, or else `tables` in the broker's home, is empty meanwhile and has to stay so. It goes while those in `idle` are locked."""
    mount = mount or broker.home / "tables"
    with contextlib.ExitStack() as locks:
        for versions in idle:
            locks.enter_context(locked(versions))
        disk = mount.rename(broker.home / "disk")
    mount.mkdir()
    yield
    assert not (made := list(mount.iterdir())), f"made in the mount point: {made}"
    disk.rename(mount)
