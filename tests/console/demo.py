"""A `streamcast-uring demo` subprocess whose address, and by default its data root, survive a restart."""

import os
import re
import subprocess
import tempfile
import threading


class Demo:
    def __init__(self, binary: str, rate: int = 300, keeps_root: bool = True):
        self.binary, self.rate, self.keeps_root = binary, rate, keeps_root
        self.folder = tempfile.TemporaryDirectory(prefix="console-")
        self.address, self.process = None, None

    def start(self) -> None:
        command = [self.binary, "demo", "--listen", self.address or "127.0.0.1:0"]
        command += ["--root", f"{self.folder.name}/root"] if self.keeps_root else []
        command += ["--rate", str(self.rate), "--seed", "7", "--allow-origin", "null"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env={**os.environ, "TMPDIR": self.folder.name})
        output = []
        for line in self.process.stdout:
            output.append(line)
            if found := re.search(r"Console\s+http://(\S+?)/?$", line.strip()):
                self.address = found[1]
                # Drain further output so that the process never blocks on a full pipe.
                threading.Thread(target=self.process.stdout.read, daemon=True).start()
                return
        raise RuntimeError(f"the demo did not start: {''.join(output)}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(60)
