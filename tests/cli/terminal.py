"""Runs a command on a pseudo-terminal."""

import os
import pty
import subprocess
from contextlib import suppress

from support.broker import ADAPTER, TIMEOUT_S


def on_terminal(*args, typed: bytes = b"") -> tuple[int, str]:
    """Returns the exit code, and all that the terminal received."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen([ADAPTER.program(), *map(str, args)], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.write(ours, typed)
    shown = b""
    with suppress(OSError):
        while part := os.read(ours, 65536):
            shown += part
    os.close(ours)
    return process.wait(TIMEOUT_S), shown.decode()
