"""System calls that fail or come late, by strace."""

import os
import shutil
import subprocess
import unittest


def injecting(call: str, what: str, path=None) -> list:
    """Goes before a command to whose system calls of one kind this happens, in the words of strace; with `path`, only to those for it.

    Skips the test where nothing can be traced.
    """
    only = ["-P", path] if path else []
    prefix = ["strace", "-D", "-f", "--seccomp-bpf", "-o", os.devnull, *only, "-e", f"trace={call}", "-e", f"inject={call}:{what}"]
    if not shutil.which("strace") or subprocess.run([*prefix, "true"], capture_output=True).returncode:
        raise unittest.SkipTest("nothing can be traced here")
    return prefix
