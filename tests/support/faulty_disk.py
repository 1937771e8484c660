"""Makes the disk of one process hang, crawl or fail while it runs, with a preloaded library.

    hung_syncs      fsync, fdatasync and synchronous writes block
    hung_writes     the writes of SQLite block
    slow_syncs      each sync takes `seconds` longer
    failing_writes  writes to the journal's WAL fail with EIO
"""

import subprocess
from pathlib import Path


class FaultyDisk:
    """Keeps its files in the new `directory`. The process must be started with `prefix`."""

    def __init__(self, directory: Path):
        self.faults, library = directory / "faults", directory / "faulty_disk.so"
        self.faults.mkdir(parents=True)
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c")], check=True)
        self.prefix = ["env", f"LD_PRELOAD={library}", f"DISK_FAULTS={self.faults}"]

    def fail(self, kind: str, seconds: float = 0) -> None:
        (self.faults / kind).write_bytes(bytes(int(seconds * 1000)))

    def heal(self) -> None:
        for fault in self.faults.iterdir():
            fault.unlink()
