"""Programs from conda-forge, fetched when they are first wanted: `python tests/support/conda.py PACKAGE VERSION` prints the
directory of a package's programs."""

import asyncio
import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / ".cache"


def programs(package: str, version: str) -> Path:
    """Where the programs of a package are."""
    home = PROGRAMS / f"{package}-{version}"
    if not home.exists():
        # A thread, because the caller may have an event loop of its own.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(asyncio.run, _fetch(f"{package} =={version}", home)).result()
    return home / "bin"


async def _fetch(wanted: str, home: Path) -> None:
    import rattler

    records = await rattler.solve(["conda-forge"], [wanted], platforms=[rattler.Platform.current(), "noarch"],
                                  virtual_packages=rattler.VirtualPackage.detect())
    PROGRAMS.mkdir(exist_ok=True)
    # Whole or not at all, also when several test runs want it at once.
    with tempfile.TemporaryDirectory(dir=PROGRAMS) as scratch:
        await rattler.install(records, target_prefix=f"{scratch}/made")
        try:
            os.rename(f"{scratch}/made", home)
        except OSError:
            if not home.exists():
                raise


if __name__ == "__main__":
    print(programs(*sys.argv[1:]))
