"""Downloads programs from conda-forge on first use.

`python tests/support/conda.py PACKAGE VERSION` prints the package's `bin` directory.
"""

import asyncio
import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAMS = (Path(__file__).parents[1] / ".cache").resolve()


def programs(package: str, version: str) -> Path:
    """Returns the `bin` directory of a package, installing the package if necessary."""
    home = PROGRAMS / f"{package}-{version}"
    if not home.exists():
        # Use a thread, because the caller may already be running an event loop.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(asyncio.run, _fetch(f"{package} =={version}", home)).result()
    return home / "bin"


async def _fetch(spec: str, home: Path) -> None:
    import rattler

    records = await rattler.solve(["conda-forge"], [spec], platforms=[rattler.Platform.current(), "noarch"],
                                  virtual_packages=rattler.VirtualPackage.detect())
    PROGRAMS.mkdir(exist_ok=True)
    # Install into a temporary directory and rename it, so that concurrent runs never see a partial installation.
    with tempfile.TemporaryDirectory(dir=PROGRAMS) as scratch:
        await rattler.install(records, target_prefix=f"{scratch}/made", alternative_target_prefix=home)
        try:
            os.rename(f"{scratch}/made", home)
        except OSError:
            if not home.exists():
                raise


if __name__ == "__main__":
    print(programs(*sys.argv[1:]))
