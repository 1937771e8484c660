"""A network of simulated machines, in which packets can be dropped by source and destination.

Each machine is a network namespace. The caller's own namespace is the router between them, so the caller must have been
started with `isolated()`. Nothing is left behind when it exits.
"""

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from harness.server import dying_with_parent
from support.batch_api_client import until
from support.cluster import Host


def isolated() -> list[str]:
    """The prefix that runs a command in new network and mount namespaces, with the privileges to configure them."""
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *user, "--net", "--mount", *dying_with_parent()]


def ip(commands: Iterable[str], prefix=()) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="".join(f"{line}\n" for line in commands), text=True, check=True)


class Network:
    def __init__(self):
        routes = Path("/proc/self/net/route").read_text().splitlines()[1:]
        assert not routes, "refusing to configure a network namespace that is in use"
        self.hosts: dict[str, Host] = {}
        self.rules: list[str] = []
        #: One idle process keeps each namespace alive.
        self.holders: list[subprocess.Popen] = []
        ip(["link set lo up"])
        # Reverse path filtering would turn a one-way partition into a two-way one.
        for name, value in ("ip_forward", 1), ("conf/all/rp_filter", 0), ("conf/default/rp_filter", 0):
            Path("/proc/sys/net/ipv4", name).write_text(str(value))

    def add_host(self, name: str) -> Host:
        holder = subprocess.Popen([*dying_with_parent(), "unshare", "--net", "sleep", "infinity"])
        self.holders.append(holder)
        namespace, subnet = f"/proc/{holder.pid}/ns/net", f"10.0.{len(self.holders)}"
        until(lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))
        host = self.hosts[name] = Host(f"{subnet}.2", ["nsenter", f"--net={namespace}"])
        ip([f"link add name to-{name} type veth peer name eth0 netns {holder.pid}",
            f"address add {subnet}.1/24 dev to-{name}", f"link set dev to-{name} up"])
        ip(["link set lo up", f"address add {host.address}/24 dev eth0", "link set dev eth0 up", f"route add default via {subnet}.1"], host.prefix)
        return host

    def drop(self, sources: list[str], destinations: list[str]) -> None:
        """Silently drops the packets in this direction. The router itself still reaches every machine."""
        rules = [f"from {self.hosts[source].address} to {self.hosts[destination].address} blackhole"
                 for source in sources for destination in destinations]
        ip(f"rule add {rule}" for rule in rules)
        self.rules += rules

    def partition(self, one: list[str], other: list[str]) -> None:
        self.drop(one, other)
        self.drop(other, one)

    def heal(self) -> None:
        ip(f"rule delete {rule}" for rule in self.rules)
        self.rules = []
