"""Helpers for peer scripts: argument parsing and the JSON description that the load generator reads."""

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

UNAVAILABLE = 69
"""Exit status for a server that is not installed or does not support the request."""

HOME = Path(__file__).resolve().parents[2]
"""Root directory of the repository."""


def arguments(*verbs):
    """Parses `prepare --root DIR --port N --cores LIST --streams FILE [--host ADDRESS]` and loads the streams file.

    `verbs` lists the supported offline commands: `create`, `flush`, `ingest --source FILE`,
    `restore --from DIR`.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("verb")
    parser.add_argument("--root", type=Path, required=True)
    parser.add_argument("--streams", type=Path, required=True)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int)
    parser.add_argument("--cores")
    parser.add_argument("--source", type=Path)
    parser.add_argument("--from", type=Path, dest="origin")
    found = parser.parse_args()
    if found.verb not in ("prepare", *verbs):
        print(f"{Path(sys.argv[0]).name} cannot {found.verb}", file=sys.stderr)
        sys.exit(UNAVAILABLE)
    found.streams = json.loads(found.streams.read_text())["streams"]
    return found


def program(name, hint, *candidates):
    """Returns a program's path, trying `candidates` and then PATH. Exits with UNAVAILABLE if it is not found."""
    for candidate in candidates:
        if Path(candidate).is_file():
            return str(candidate)
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/usr/bin")
    if path is None:
        print(f"{name} is not installed: {hint}", file=sys.stderr)
        sys.exit(UNAVAILABLE)
    return path


def version(*command):
    """Runs a version command and returns the first line of its output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    lines = (done.stdout + done.stderr).strip().splitlines()
    return lines[0] if lines else "unknown"


def describe(wire, version, argv, env=None, table=None):
    """Prints the server description as JSON; `table` is the directory of its Iceberg table."""
    found = {"wire": wire, "version": version, "argv": [str(word) for word in argv], "env": env or {}}
    json.dump(found | ({"table": str(table)} if table else {}), sys.stdout)


def command(version, argv, env=None):
    """Prints the description of an offline command as JSON."""
    json.dump({"version": version, "argv": [str(word) for word in argv], "env": env or {}}, sys.stdout)


class PeerDescription(dict):
    """Another peer's server description, which the caller modifies and prints."""

    def show(self):
        """Prints the description as JSON."""
        json.dump(self, sys.stdout)


def variant(of):
    """Runs the peer script `of` with this script's arguments and returns its description. Exits if it fails."""
    done = subprocess.run([HOME / "perf/peers" / of, *sys.argv[1:]], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return PeerDescription(json.loads(done.stdout))


def spare_core():
    """Returns a core for work that is not measured: STREAMCAST_PERF_SPARE_CORE, or else the generator's."""
    return os.environ.get("STREAMCAST_PERF_SPARE_CORE") or str(min(os.sched_getaffinity(0)))


def require_command(binary, name):
    """Exits with UNAVAILABLE if this build of streamcast-uring lacks the command `name`."""
    if subprocess.run([binary, "help", name], capture_output=True, check=False).returncode:
        print(f"{binary} has no `{name}` command", file=sys.stderr)
        sys.exit(UNAVAILABLE)


def with_companion(companion, argv):
    """Returns a command line that runs `argv`, and beside it `companion`, whose CPU time is not counted."""
    words = ["taskset", "-c", spare_core(), *map(str, companion)]
    return [sys.executable, str(HOME / "perf/peers/companion.py"), json.dumps(words), *map(str, argv)]
