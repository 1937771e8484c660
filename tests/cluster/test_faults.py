"""The fault test: no acknowledged or delivered row is lost, no client or node stops, commits resume in bounded time,
and a node that says it is ready does commit.

SEED repeats the choice of faults, though not their timing. CLUSTER_FAULTS is their number for each backend.
CLUSTER_KINDS is a regular expression that selects kinds of faults. CLUSTER_KEEP=1 keeps the logs of a run that passes.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from cluster.nemesis import faults_of
from cluster.network import isolated
from harness.server import free_port
from support import conda, etcd, s3
from support.cluster import HAPROXY
from support.settings import TESTS, seed, size

# Every wait in a run has its own timeout.
pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(4 * 3600), pytest.mark.skipif(not HAPROXY, reason="HAProxy is not installed")]

#: Tries the kernel features that the network and the disks need. It uses no code of the suite, so that a bug there cannot cause a skip.
PROBE = """import subprocess
with open("/proc/sys/net/ipv4/ip_forward", "w") as file: file.write("1")
subprocess.run("ip link add name one type veth peer name two && ip rule add to 10.0.0.1 blackhole", shell=True, check=True)
subprocess.run("mount -t tmpfs none /mnt && mount -o remount,size=1m /mnt", shell=True, check=True)"""


def start_isolated(*python_args, scratch: Path | None = None, **options) -> subprocess.Popen:
    """Runs Python in a new network namespace, from which no HTTP proxy is reachable. Temporary files go to `scratch`."""
    env = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    env |= {"PYTHONPATH": f"{TESTS}:{TESTS / 'conformance'}", "PATH": f"{env['PATH']}:/usr/sbin:/sbin"}
    env |= {"TMPDIR": str(scratch)} if scratch else {}
    return subprocess.Popen([*isolated(), sys.executable, *map(str, python_args)], env=env, stderr=subprocess.STDOUT, text=True, **options)


@pytest.fixture(scope="module")
def namespaces():
    if not shutil.which("unshare"):
        pytest.skip("unshare is not installed")
    probe = start_isolated("-c", PROBE, stdout=subprocess.PIPE)
    output = probe.communicate()[0]
    if probe.returncode:
        pytest.skip(f"this machine does not allow routing and mounting in namespaces: {output.strip()}")


@pytest.fixture(scope="module")
def runs(request, namespaces):
    """Starts the runs of all selected backends at once, because they mostly wait."""
    # The namespaces have no access to the package registry.
    conda.programs("seaweedfs", s3.VERSION)
    conda.programs("etcd", etcd.VERSION)
    started, chosen_seed = {}, seed()
    for mode in {item.callspec.params["mode"] for item in request.session.items if "runs" in item.fixturenames}:
        directory = Path(tempfile.mkdtemp(prefix=f"cluster-{mode}-"))
        faults = size("CLUSTER_FAULTS", short=len(faults_of(mode)), full=100)
        # SeaweedFS names sockets in /tmp after its ports, so these must be unique across namespaces.
        ports = [free_port() for _ in range(s3.PORT_COUNT)]
        with open(directory / "history.log", "w") as history:
            process = start_isolated("-m", "cluster.fault_run", mode, directory, chosen_seed, faults, *ports, scratch=directory, stdout=history)
        started[mode] = process, directory, f"SEED={chosen_seed} CLUSTER_FAULTS={faults}"
    yield started
    for process, _, _ in started.values():
        process.kill()
        process.wait()


def summary(directory: Path) -> str:
    """The errors of a failed run and the last warnings of its nodes, for a report that cannot include the directory."""
    errors = [line for line in (directory / "history.log").read_text().splitlines() if "Error" in line]
    logs = (log.read_text().splitlines() for log in sorted(directory.glob("?.log")))
    warnings = [line for log in logs for line in [line for line in log if '"level":"INFO"' not in line][-3:]]
    return "\n".join(errors + warnings)


@pytest.mark.parametrize("mode", ["bucket", "etcd"])
def test_nothing_is_lost_under_faults(runs, mode):
    process, directory, settings = runs[mode]
    status = process.wait()
    print(settings, (directory / "history.log").read_text(), sep="\n")
    assert status == 0, f"failed with {settings}; the fault history, logs and data roots are in {directory}\n{summary(directory)}"
    if not os.environ.get("CLUSTER_KEEP"):
        shutil.rmtree(directory)


ONE_WAY = """import socket, subprocess, sys
from cluster.network import Network
network = Network()
a, b = network.add_host("a"), network.add_host("b")

def arrives(source, destination):
    'Sends a datagram along the path under test, then one from the router, and returns whether the first was received.'
    listen = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 9)); print(flush=True); print(s.recv(9).decode())"
    listener = subprocess.Popen([*destination.prefix, sys.executable, "-c", listen], stdout=subprocess.PIPE, text=True)
    listener.stdout.readline()
    subprocess.run([*source.prefix, "bash", "-c", f"printf host >/dev/udp/{destination.address}/9"], check=True)
    try:
        listener.wait(2)
    except subprocess.TimeoutExpired:
        socket.socket(type=socket.SOCK_DGRAM).sendto(b"router", (destination.address, 9))
    return listener.communicate()[0].strip() == "host"

network.drop(["a"], ["b"])
assert not arrives(a, b) and arrives(b, a)
network.heal()
assert arrives(a, b)"""


def test_a_partition_drops_packets_in_one_direction(namespaces):
    assert start_isolated("-c", ONE_WAY).wait() == 0
