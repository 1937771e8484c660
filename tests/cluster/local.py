"""Runs three nodes, SeaweedFS, etcd and HAProxy on loopback until interrupted. `cargo xtask cluster` starts this program."""

import argparse
import signal
import tempfile
import time
from pathlib import Path

from harness.server import dying_with_parent
from support import s3
from support.cluster import BUCKET, Cluster

STREAMS = "[[stream]]\nname = 'trades'\ndurable = true\nexactly_once = true\nreplay_published = true"
#: Time after which a node that has exited is started again.
RESTART_AFTER_S = 15


def describe(cluster: Cluster) -> str:
    servers = [(f"node {node.name}", f"http://{node.address}", node.process) for node in cluster.nodes]
    servers += [("HAProxy", f"http://{cluster.proxy.address}", cluster.proxy.process), ("SeaweedFS", cluster.store.endpoint, cluster.store.process)]
    servers += [(f"etcd {member.name}", member.endpoint, member.process) for member in (cluster.etcd.members if cluster.etcd else ())]
    table = "\n".join(f"  {name:10} {url}  pid {process.pid}" for name, url, process in servers)
    leader, uri = cluster.leader(), f"ws://{cluster.proxy.address}/trades"
    follower = next(node for node in cluster.nodes if node is not leader)
    return f"""
{table}

Each node serves the web console. Configurations, data roots and logs are in {cluster.directory}.
In other terminals, publish through HAProxy and subscribe on a follower:

  while sleep 0.5; do echo '{{"symbol":"ABC"}}' | {cluster.binary} publish {uri}; done
  {cluster.binary} subscribe ws://{follower.address}/trades --offset earliest

Then move the leadership, or kill the leader:

  {cluster.binary} cluster status --url http://{follower.address}
  {cluster.binary} cluster handover --url http://{leader.address}
  kill -9 {leader.process.pid}

A node that exits is started again after {RESTART_AFTER_S} s. Ctrl-C stops everything and deletes the data.
"""


def supervise(cluster: Cluster) -> None:
    """Reports each new leader, and restarts nodes."""
    epoch, restart_at = 0, {}
    while True:
        for node in cluster.nodes:
            if node.has_exited():
                print(f"node {node.name} exited with status {node.process.returncode}", flush=True)
                node.process, restart_at[node] = None, time.monotonic() + RESTART_AFTER_S
            elif not node.process and time.monotonic() > restart_at[node]:
                node.start()
                print(f"node {node.name} started again, pid {node.process.pid}", flush=True)
            elif node.replication("leader") and (claimed := int(node.replication("epoch"))) > epoch:
                epoch = claimed
                print(f"node {node.name} leads in epoch {epoch}, pid {node.process.pid}", flush=True)
        time.sleep(0.25)


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask cluster", description=__doc__)
    parser.add_argument("--mode", choices=["bucket", "etcd"], default="etcd", help="where the replication log is (default: etcd)")
    mode = parser.parse_args().mode
    # xtask passes Ctrl-C on as SIGTERM.
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, signal.default_int_handler)
    print("Starting the servers, which takes about half a minute.", flush=True)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="cluster-") as directory,
            s3.Server(BUCKET, prefix=dying_with_parent()) as store,
            Cluster(mode, Path(directory), store, streams=STREAMS) as cluster,
        ):
            cluster.start()
            print(describe(cluster), flush=True)
            supervise(cluster)
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
