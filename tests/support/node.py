"""Locates Node.js. `python -m support.node` prints the directory that contains it."""

import functools
import shutil
import subprocess
from pathlib import Path

from support import conda

MAJOR_VERSION = 26


@functools.cache
def program() -> Path:
    """The host's Node.js if it has npm and is recent enough, otherwise conda-forge's."""
    node = shutil.which("npm") and shutil.which("node")
    if node and int(subprocess.check_output([node, "-p", "process.versions.node"]).split(b".")[0]) >= MAJOR_VERSION:
        return Path(node)
    return conda.programs("nodejs", "26.10.0") / "node"


if __name__ == "__main__":
    print(program().parent)
