"""Assembles the Python client without building a wheel."""

import atexit
import os
import shutil
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]


def make_importable() -> str:
    """Adds a directory with the package to `sys.path`, and returns it."""
    directory = Path(tempfile.mkdtemp(prefix="python-client-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    package = shutil.copytree(REPOSITORY / "clients/python/python/streamcast_uring", directory / "streamcast_uring")
    module = os.environ.get("PYTHON_CLIENT_MODULE", REPOSITORY / "target/checked/quick/libstreamcast_python.so")
    (package / "_native.abi3.so").symlink_to(module)
    sys.path.insert(0, str(directory))
    return str(directory)
