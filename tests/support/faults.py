"""Makes system calls fail or return late, using strace fault injection."""

import os
import shutil
import subprocess
import unittest


def injecting(call: str, what: str, path=None) -> list:
    """Returns a command prefix that applies `-e inject=CALL:WHAT`, limited to calls on `path` if that is given.

    Skips the test if strace is missing or may not trace.
    """
    only = ["-P", path] if path else []
    prefix = ["strace", "-D", "-f", "--seccomp-bpf", "-o", os.devnull, *only, "-e", f"trace={call}", "-e", f"inject={call}:{what}"]
    if not shutil.which("strace") or subprocess.run([*prefix, "true"], capture_output=True).returncode:
        raise unittest.SkipTest("strace is missing or may not trace")
    return prefix
