"""Locates Node.js."""

import functools
import shutil
import subprocess
from pathlib import Path

from support import conda


@functools.cache
def program() -> Path:
    """The host's Node.js if it has npm and a WebSocket client, otherwise conda-forge's."""
    node = shutil.which("npm") and shutil.which("node")
    if node and subprocess.run([node, "--experimental-websocket", "-e", "WebSocket"], capture_output=True).returncode == 0:
        return Path(node)
    return conda.programs("nodejs", "22.13.0") / "node"
