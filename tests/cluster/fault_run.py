"""One fault test. It needs a network namespace of its own, so `test_faults.py` runs it as a program.

    python -m cluster.fault_run MODE DIRECTORY SEED FAULTS S3_PORT...
"""

import asyncio
import json
import shutil
import statistics
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster.audit import audit
from cluster.clients import Load
from cluster.ledger import schema
from cluster.machines import BucketProxy, NodeDisk
from cluster.nemesis import BROKEN_STREAM, Nemesis
from cluster.network import Network
from cluster.readiness import PROBE_STREAM, check_ready_node_commits
from harness.server import dying_with_parent
from support import s3
from support.cluster import BUCKET, Cluster
from support.settings import BINARY, FULL

STREAMS = "steady", "migrated"
REPLICATION = "takeover_after_s = 2\ncheckpoint_every_s = 2\ntrim_delay_s = 0.5"
LAKE = "[lake]\nflush_every_s = 2\npublish_every_s = 0.5\ncompact_every_s = 5\nclean_every_s = 2\nsnapshot_retention_s = 3\n"
# A compaction keeps its input files for a minute, which the last purge waits for. The short form avoids compactions.
LAKE += "" if FULL else "compact_min_files = 64\n"
AUTH = "[auth]\npolicy = 'policy.toml'\nkeys = 'keys.json'\n"
POLICY = "[[principal]]\nname = 'load'\ngrants = '*'\n[anonymous.grants]\n'stats.read' = '*'\n"
STREAM = "[[stream]]\nname = '{}'\nschema = '{}'\nexactly_once = true\nmax_replay = 'unbounded'\nreplay_published = true\n"


def create_api_key(directory: Path) -> str:
    """The clients need credentials, so a follower must pass them on to the leader."""
    (directory / "policy.toml").write_text(POLICY)
    return subprocess.check_output([BINARY, "keys", "add", "load", "--file", directory / "keys.json"], stderr=subprocess.PIPE, text=True).strip()


async def watch(cluster: Cluster) -> None:
    while True:
        cluster.assert_running()
        await asyncio.sleep(0.2)


async def run(cluster: Cluster, network: Network, disks: dict[str, NodeDisk], bucket: BucketProxy, seed: int, faults: int, api_key: str) -> None:
    # The official client leaves failed futures behind when it reconnects.
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    # The probes and the nemesis wait in threads, and must not wait for each other.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
    loads = [Load(cluster, stream, seed, api_key) for stream in STREAMS]
    nemesis = Nemesis(cluster, network, disks, bucket, loads, seed)
    async with asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(watch(cluster))
        for load in loads:
            await load.start(tasks)
        await nemesis.acknowledgement()
        probes = [tasks.create_task(check_ready_node_commits(node, loads[0].headers)) for node in cluster.nodes]
        await nemesis.run(faults, loads[1].migrate)
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*map(audit, loads))
        watcher.cancel()
    print("Seconds from healing to the next acknowledgement:")
    for kind, seconds in sorted(nemesis.recovery_s.items()):
        print(f"  {kind:17} {len(seconds):3} faults, median {statistics.median(seconds):.1f}, maximum {max(seconds):.1f}")


def main(mode: str, directory: Path, seed: int, faults: int, s3_ports: list[int]) -> None:
    api_key, network = create_api_key(directory), Network()
    host = network.add_host("s3")
    store = s3.Server(BUCKET, address=host.address, prefix=[*dying_with_parent(), *host.prefix], ports=s3_ports)
    streams = AUTH + LAKE + "".join(STREAM.format(name, json.dumps(schema(0))) for name in STREAMS)
    streams += "".join(f"[[stream]]\nname = '{name}'\ndurable = true\n" for name in (PROBE_STREAM, BROKEN_STREAM))
    bucket = BucketProxy(host, store.endpoint)
    cluster = Cluster(mode, directory, store, streams=streams, replication=REPLICATION, host=network.add_host, endpoint=bucket.endpoint)
    disks = {node.name: NodeDisk(node, directory / f"{node.name}-disk") for node in cluster.nodes}
    with store, cluster:
        try:
            cluster.start()
            asyncio.run(run(cluster, network, disks, bucket, seed, faults, api_key))
        except BaseException:
            # The disks disappear with the mount namespace.
            for node in cluster.nodes:
                subprocess.run(["cp", "-a", node.root, directory / node.name])
            raise
        finally:
            shutil.copy(store.directory / "log", directory / "s3.log")
            for log in cluster.etcd.directory.glob("*.log") if cluster.etcd else ():
                shutil.copy(log, directory)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), list(map(int, sys.argv[5:])))
