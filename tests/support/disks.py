"""Simulates small, full and unmounted disks."""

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
    """Yields the mount point of a new ext4 filesystem (tmpfs if there are no loop devices). Skips the test without root."""
    home = Path(tempfile.mkdtemp(prefix="disk-"))
    image, mounted = home / "image", home / "mounted"
    mounted.mkdir()
    image.write_bytes(b"")
    os.truncate(image, mebibytes << 20)
    alternatives = (
        [["mkfs.ext4", "-q", "-F", "-m", "0", str(image)], ["mount", "-o", "loop", str(image), str(mounted)]],
        [["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "none", str(mounted)]],
    )
    for commands in alternatives:
        if all(shutil.which(c[0]) and subprocess.run(c, capture_output=True).returncode == 0 for c in commands):
            break
    else:
        shutil.rmtree(home)
        raise unittest.SkipTest("cannot mount a filesystem (needs root)")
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
    """Creates a file that uses all free space except `leave` bytes, and returns its path."""
    ballast = disk / "ballast"
    stats = os.statvfs(disk)
    with open(ballast, "wb", buffering=0) as out:
        remaining = stats.f_bavail * stats.f_frsize - leave
        with contextlib.suppress(OSError):
            while remaining > 0:
                remaining -= out.write(b"\0" * min(remaining, 65_536))
    assert ballast.stat().st_size > 4 << 20, "the ballast file is too small"
    return ballast


@contextlib.contextmanager
def keep_full(disk: Path):
    """Keeps the disk full: a thread consumes any space that becomes free."""
    is_full, stop = threading.Event(), threading.Event()

    def consume() -> None:
        with open(disk / "greedy", "ab", buffering=0) as out:
            while not stop.is_set():
                try:
                    out.write(bytes(1024))
                except OSError:
                    is_full.set()

    thread = threading.Thread(target=consume)
    thread.start()
    try:
        assert is_full.wait(60), "the disk never filled"
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def locked(versions: Path):
    """Holds the commit lock of a table or stream metadata directory, which blocks commits by the broker."""
    with open(versions / ".lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def unmounted(broker, mount: Path | None = None, *idle: Path):
    """Replaces `mount` (default: the broker's `tables`) with an empty directory, and asserts that it stays empty.

    The commit locks of the directories in `idle` are held during the swap.
    """
    mount = mount or broker.home / "tables"
    with contextlib.ExitStack() as locks:
        for versions in idle:
            locks.enter_context(locked(versions))
        disk = mount.rename(broker.home / "disk")
    mount.mkdir()
    yield
    assert not (created := list(mount.iterdir())), f"created in the mount point: {created}"
    disk.rename(mount)


def copy_root(source: Path, target: Path, skip: tuple[str, ...] = (), **options) -> Path:
    """Copies a data root without the names in `skip` and without the admin socket, which `shutil.copytree` cannot copy."""
    return shutil.copytree(source, target, ignore=shutil.ignore_patterns(".admin.sock", *skip), **options)


def roll_back(saved: Path, live: Path) -> None:
    """Replaces the directory `live` with a copy of `saved`, as a file system snapshot would: journals and directories keep their
    inodes, so they do not count as copies.
    """
    journals = [path.relative_to(live) for path in live.rglob("journal.db") if (saved / path.relative_to(live)).exists()]
    for path in sorted(live.rglob("*"), reverse=True):
        name = path.relative_to(live)
        if path.is_symlink() or not path.is_dir():
            if name not in journals:
                path.unlink()
        elif not (saved / name).is_dir():
            path.rmdir()
    shutil.copytree(saved, live, dirs_exist_ok=True)
