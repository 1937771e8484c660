"""The disks of the nodes and the proxy in front of the bucket, which can fail in part. The caller must be `isolated()`."""

import json
import os
import subprocess
import sys
from pathlib import Path

from harness.server import dying_with_parent
from support import s3
from support.cluster import Host, Node
from support.faulty_disk import FaultyDisk

DISK_BYTES = 4 << 30


class NodeDisk(FaultyDisk):
    """Moves the data root of a node that is not configured yet to a file system of its own."""

    def __init__(self, node: Node, directory: Path):
        super().__init__(directory)
        self.mount = directory / "mount"
        self.mount.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", self.mount], check=True)
        node.root, node.command = self.mount / "root", [*self.prefix, *node.command]

    def resize(self, size_bytes: int) -> bool:
        return subprocess.run(["mount", "-o", f"remount,size={size_bytes}", self.mount], capture_output=True).returncode == 0

    def fill(self) -> bool:
        """Shrinks the file system to its contents. Returns False if they have grown meanwhile."""
        stats = os.statvfs(self.mount)
        return self.resize((stats.f_blocks - stats.f_bfree) * stats.f_frsize)

    def heal(self) -> None:
        super().heal()
        assert self.resize(DISK_BYTES)


class BucketProxy:
    """An `s3.FaultProxy` on the machine of the bucket, so that partitions apply to it."""

    def __init__(self, host: Host, upstream: str):
        command = [*dying_with_parent(), *host.prefix, sys.executable, "-m", __name__, host.address, upstream]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.endpoint = self.process.stdout.readline().strip()

    def _call(self, method: str, /, **arguments) -> None:
        print(json.dumps([method, arguments]), file=self.process.stdin, flush=True)
        assert self.process.stdout.readline(), "the bucket's proxy has exited"

    def fail(self, kind: str, **arguments) -> None:
        self._call("fail", kind=kind, **arguments)

    def heal(self) -> None:
        self._call("heal")


def serve_proxy(address: str, upstream: str) -> None:
    with s3.FaultProxy(upstream, address=address) as proxy:
        print(proxy.endpoint, flush=True)
        for line in sys.stdin:
            method, arguments = json.loads(line)
            getattr(proxy, method)(**arguments)
            proxy.seen.clear()
            print(flush=True)


if __name__ == "__main__":
    serve_proxy(*sys.argv[1:])
