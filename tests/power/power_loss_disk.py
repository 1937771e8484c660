"""Simulates power loss on a loop-mounted file system in a private mount namespace. It uses the shutdown ioctl of ext4 and XFS
(ioctl_xfs_goingdown(2)), which stops all writes, including those to the file system's journal, and then remounts. Data that was only in
memory is lost; writes that reached the block device are kept.
"""

import ctypes
import fcntl
import functools
import os
import shutil
import struct
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

CLONE_NEWNS = 0x20000
FS_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
#: XFS needs at least 300 MiB. The image is sparse.
SIZE_BYTES = 1 << 30
MAKE = {"ext4": ["mkfs.ext4", "-q", "-F"], "xfs": ["mkfs.xfs", "-q", "-f"]}
LIBC = ctypes.CDLL(None, use_errno=True)


@functools.cache
def has_own_mounts() -> bool:
    """Enters a private mount namespace. A shared mount could propagate to other namespaces and survive the unmount."""
    return LIBC.unshare(CLONE_NEWNS) == 0 and subprocess.run(["mount", "--make-rprivate", "/"]).returncode == 0


class Disk:
    """A file system mounted at `disk.path`, used as `with Disk("xfs") as disk:`. Skips the test if it cannot be mounted."""

    def __init__(self, kind: str):
        self.kind = kind

    def __enter__(self) -> "Disk":
        if not shutil.which(MAKE[self.kind][0]) or not has_own_mounts():
            raise unittest.SkipTest(f"needs {MAKE[self.kind][0]}, and root")
        self.home = Path(tempfile.mkdtemp(prefix="power-"))
        self.image, self.path = self.home / "image", self.home / "disk"
        self.path.mkdir()
        with open(self.image, "wb") as image:
            image.truncate(SIZE_BYTES)
        subprocess.run([*MAKE[self.kind], self.image], check=True, capture_output=True)
        if refusal := self._mount():
            shutil.rmtree(self.home)
            raise unittest.SkipTest(refusal)
        return self

    def __exit__(self, *_) -> None:
        subprocess.run(["umount", "--lazy", self.path])
        shutil.rmtree(self.home)

    def sync(self) -> None:
        """Makes everything written so far durable."""
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def cut(self) -> None:
        """Simulates a power loss and remounts. All processes with open files on the disk must have exited."""
        directory = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(directory)
        # The kernel closes an io_uring's files asynchronously after the process exits.
        deadline = time.monotonic() + 60
        while (done := subprocess.run(["umount", self.path], capture_output=True, text=True)).returncode != 0:
            assert time.monotonic() < deadline, done.stderr
            time.sleep(0.02)
        refusal = self._mount()
        assert not refusal, refusal

    def _mount(self) -> str | None:
        done = subprocess.run(["mount", "-t", self.kind, "-o", "loop", self.image, self.path], capture_output=True, text=True)
        return None if done.returncode == 0 else f"{self.kind} cannot be mounted: {done.stderr.strip()}"
