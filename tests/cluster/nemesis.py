"""Injects faults into a cluster, one at a time, and waits until it acknowledges rows again."""

import asyncio
import os
import random
import re
import shutil
import signal
import time
from collections import defaultdict

from cluster.clients import Load, eventually, note
from cluster.machines import BucketProxy, NodeDisk
from cluster.network import Network
from cluster.readiness import PROGRESS_LIMIT_S, call, readiness
from support.cluster import Cluster, Node
from support.settings import FULL, size

#: Methods of `Nemesis`. Each takes a node, injects its fault, and returns when the fault should be healed.
FAULTS = ["kill", "wipe", "freeze", "isolate", "cut_from_log", "one_way", "lose_answers", "delay_answers", "hand_over", "bucket_outage"]
FAULTS += ["hung_disk", "slow_disk", "full_disk", "failing_disk", "slow_bucket", "stalling_bucket", "denying_bucket", "broken_stream", "many_streams"]
ETCD_FAULTS = ["kill_member", "freeze_member", "partition_member"]
#: After the first round of faults, which all strike the leader, the share that does.
LEADER_SHARE = 0.7
#: The stream whose table `broken_stream` makes unwritable.
BROKEN_STREAM = "broken"
#: The number of streams in the first fault `many_streams`, and in the later ones.
MANY_STREAMS, FEW_STREAMS = size("CLUSTER_STREAMS", short=5, full=200), 5
STREAMS_AT_ONCE = 10


def faults_of(mode: str) -> list[str]:
    kinds = FAULTS + (ETCD_FAULTS if mode == "etcd" else [])
    return [kind for kind in kinds if re.search(os.environ.get("CLUSTER_KINDS", ""), kind)]


class Nemesis:
    def __init__(self, cluster: Cluster, network: Network, disks: dict[str, NodeDisk], bucket: BucketProxy, loads: list[Load], seed: int):
        self.cluster, self.network, self.disks, self.bucket, self.seed = cluster, network, disks, bucket, seed
        self.ledgers, self.load = [load.ledger for load in loads], loads[0]
        self.random = random.Random(seed)
        self.log_hosts = [member.name for member in cluster.etcd.members] if cluster.etcd else ["s3"]
        #: Seconds from each healing to the next acknowledgement on every stream, by fault.
        self.recovery_s: dict[str, list[float]] = defaultdict(list)

    async def run(self, count: int, migrate) -> None:
        """Injects `count` faults. The coroutine function `migrate` migrates a stream."""
        kinds, pending, migration = faults_of(self.cluster.mode), [], None
        for number in range(count):
            # One generator per fault keeps its choices independent of the timing of the others.
            self.random = random.Random(f"{self.seed} {number}")
            pending = pending or self.random.sample(kinds, len(kinds))
            kind, leader = pending.pop(), await asyncio.to_thread(self.cluster.leader)
            strikes_leader = number < len(kinds) or self.random.random() < LEADER_SHARE
            follower = self.random.choice([node for node in self.cluster.nodes if node is not leader])
            node = leader if strikes_leader else follower
            note(f"fault {number + 1}: {kind} {node.name}; {leader.name} leads")
            # A migration starts shortly before some faults, so that they can interrupt it.
            if number in (1, 6) or number % 10 == 1:
                migration = asyncio.create_task(migrate())
                note("  migrating")
                await asyncio.sleep(self.random.uniform(0, 0.5))
            await getattr(self, kind)(node)
            await self.heal()
            self.recovery_s[kind].append(await self.acknowledgement())
            note(f"  acknowledged {self.recovery_s[kind][-1]:.1f} s after healing")
            # The next fault needs a healthy successor.
            for each in self.cluster.nodes:
                await self.wait_for_status(each, "ready")
            if migration:
                await migration
            await asyncio.sleep(self.random.uniform(0, 0.5))

    async def heal(self) -> None:
        self.network.heal()
        self.bucket.heal()
        for disk in self.disks.values():
            disk.heal()
        if self.cluster.etcd:
            for member in self.cluster.etcd.members:
                member.process.send_signal(signal.SIGCONT) if member.process else member.start(self.cluster.etcd.members)
            # The next fault must not take a second member out of the majority.
            await asyncio.to_thread(self.cluster.etcd.heal)
        for node in self.cluster.nodes:
            if node.process:
                node.process.send_signal(signal.SIGCONT)
            else:
                node.start()
                # A node exits if the log is unreachable during its start.
                await eventually(lambda: asyncio.to_thread(node.get, "/healthz"), f"{node.name} does not listen")
        note("  healed")

    async def acknowledgement(self) -> float:
        """Waits until every stream has acknowledged a row that was sent after this call, and returns the seconds taken."""
        began = time.monotonic()
        await eventually(lambda: all(ledger.acknowledged_sent_at > began for ledger in self.ledgers), "no row is acknowledged", 0.05)
        seconds = time.monotonic() - began
        assert seconds < PROGRESS_LIMIT_S, f"the next acknowledgement took {seconds:.1f} s"
        return seconds

    async def failover(self) -> None:
        """Waits until the group works without the faulty server."""
        note(f"  acknowledged {await self.acknowledgement():.1f} s into the fault")

    async def wait_for_status(self, node: Node, status: str) -> None:
        await eventually(lambda: asyncio.to_thread(lambda: readiness(node) == status), f"{node.name} does not say {status}")

    async def wait_for_trim(self, nodes: list[Node]) -> None:
        """Waits until the slot after the last one that `nodes` know has been trimmed."""

        def highest(metric: str) -> float:
            return max(node.replication(metric) for node in nodes)

        position = await eventually(lambda: asyncio.to_thread(highest, "position"), "no node reports its position")
        await eventually(lambda: asyncio.to_thread(lambda: highest("trimmed_position") > position + 1), "the log is not trimmed", 0.3)

    def others(self, name: str) -> list[str]:
        return [other for other in self.network.hosts if other != name]

    async def kill(self, node: Node) -> None:
        node.kill()
        # Otherwise the node returns before another has taken over.
        if "kill" not in self.recovery_s or self.random.random() < 0.5:
            await self.failover()

    async def wipe(self, node: Node) -> None:
        node.kill()
        shutil.rmtree(node.root)
        if self.random.random() < 0.5:
            await self.failover()

    async def freeze(self, node: Node) -> None:
        """Stops the node until the slot that it would read or write next has been trimmed."""
        node.process.send_signal(signal.SIGSTOP)
        await self.failover()
        await self.wait_for_trim([other for other in self.cluster.nodes if other is not node])

    async def isolate(self, node: Node) -> None:
        self.network.partition([node.name], self.others(node.name))
        await self.failover()

    async def cut_from_log(self, node: Node) -> None:
        """HAProxy and the other nodes still reach the node, which cannot learn that it was replaced."""
        self.network.partition([node.name], self.log_hosts)
        await self.failover()
        await asyncio.sleep(self.random.uniform(1, 3))

    async def one_way(self, node: Node) -> None:
        others = self.others(node.name)
        sides = [[node.name], self.random.sample(others, self.random.randint(1, len(others)))]
        self.random.shuffle(sides)
        note(f"  dropping packets from {sides[0]} to {sides[1]}")
        self.network.drop(*sides)
        await asyncio.sleep(self.random.uniform(1, 4))

    async def lose_answers(self, node: Node) -> None:
        """Requests on open connections still arrive and take effect, but time out."""
        self.network.drop(sorted({"s3", *self.log_hosts}), [node.name])
        await asyncio.sleep(self.random.uniform(2.5, 4))

    async def delay_answers(self, node: Node) -> None:
        """Drops answers for short periods, after which TCP retransmits them."""
        for _ in range(4):
            self.network.drop(sorted({"s3", *self.log_hosts}), [node.name])
            await asyncio.sleep(self.random.uniform(0.1, 0.6))
            self.network.heal()
            await asyncio.sleep(self.random.uniform(0.1, 0.4))

    async def hand_over(self, node: Node) -> None:
        """Asks `node` to move the leadership to a follower."""
        leader = await asyncio.to_thread(self.cluster.leader)
        successor = self.random.choice([other for other in self.cluster.nodes if other is not leader])
        target = ["--to", successor.name] if self.random.random() < 0.5 else []

        def attempt() -> bool:
            done = node.run("cluster", "handover", *target)
            note(f"  handover {target}: {(done.stdout + done.stderr).strip()}")
            return done.returncode == 0

        await eventually(lambda: asyncio.to_thread(attempt), "the hand-over has not succeeded", 1)

    async def bucket_outage(self, _node: Node) -> None:
        self.network.partition(["s3"], self.others("s3"))
        await asyncio.sleep(self.random.uniform(1, 3))

    async def hung_disk(self, node: Node) -> None:
        self.disks[node.name].fail(self.random.choice(["hung_syncs", "hung_writes"]))
        await self.failover()
        await self.wait_for_status(node, "commit_stalled")

    async def slow_disk(self, node: Node) -> None:
        leader = await asyncio.to_thread(self.cluster.leader)
        self.disks[node.name].fail("slow_syncs", self.random.uniform(0.1, 1 if FULL else 0.3))
        for _ in range(2):
            await self.failover()
        # An overloaded machine can cause an election at any time.
        assert not FULL or await asyncio.to_thread(self.cluster.leader) is leader, "a slow disk has caused a failover"

    async def full_disk(self, node: Node) -> None:
        disk = self.disks[node.name]

        def has_given_way() -> bool:
            # A leader may free some space before another node has claimed the log.
            if node.replication("leader") and readiness(node) == "ready":
                disk.fill()
            return any(other.replication("leader") for other in self.cluster.nodes if other is not node)

        await eventually(disk.fill, f"the disk of {node.name} cannot be filled")
        await eventually(lambda: asyncio.to_thread(has_given_way), f"{node.name} keeps leading")
        await self.failover()

    async def failing_disk(self, node: Node) -> None:
        self.disks[node.name].fail("failing_writes")
        await self.failover()
        await self.wait_for_status(node, "commit_failing")

    async def slow_bucket(self, _node: Node) -> None:
        self.bucket.fail("stall", seconds=self.random.uniform(0.03, 0.2))
        for _ in range(2):
            await self.failover()

    async def stalling_bucket(self, _node: Node) -> None:
        """Some reads and writes are never answered."""
        for method in "GET", "PUT":
            self.bucket.fail("stall", method=method, times=2, seconds=600)
        await asyncio.sleep(1)
        await self.failover()

    async def denying_bucket(self, _node: Node) -> None:
        self.bucket.fail("deny")
        await asyncio.sleep(self.random.uniform(1, 3))
        if self.cluster.etcd and FULL:
            await self.failover()

    async def broken_stream(self, _node: Node) -> None:
        """One stream has rows that it cannot publish. The log is trimmed all the same."""
        await self.load.request("POST", f"/v1/streams/{BROKEN_STREAM}/entries", {"entries": [{"is_broken": False}]})
        self.bucket.fail("deny", method="PUT", path=f"/tables/{BROKEN_STREAM}/")
        # After an election, the stream may refuse rows.
        insert = "POST", f"/v1/streams/{BROKEN_STREAM}/entries", {"entries": [{"is_broken": True}]}, self.load.headers
        await asyncio.to_thread(call, self.cluster.proxy, *insert)
        await self.wait_for_trim(self.cluster.nodes)
        await self.failover()

    async def many_streams(self, node: Node) -> None:
        """Kills the node while the group has many streams and a distant bucket."""
        earlier = len(self.recovery_s.get("many_streams", []))
        names = [f"many-{earlier}-{number}" for number in range(FEW_STREAMS if earlier else MANY_STREAMS)]
        for batch in (batches := [names[start:start + STREAMS_AT_ONCE] for start in range(0, len(names), STREAMS_AT_ONCE)]):
            await asyncio.gather(*map(self.create_stream, batch))
        self.bucket.fail("stall", seconds=0.03)
        node.kill()
        await self.failover()
        # With the short timers of this test, their maintenance would overload the bucket during the other faults.
        await self.heal()
        for batch in batches:
            await asyncio.gather(*(self.repeat("DELETE", f"/v1/streams/{name}", None, (202, 404, 410)) for name in batch))

    async def create_stream(self, name: str) -> None:
        await self.repeat("POST", "/v1/streams", {"name": name}, (200, 201, 409))
        await self.load.request("POST", f"/v1/streams/{name}/entries", {"entries": [{"name": name}]})

    async def repeat(self, method: str, path: str, body: dict | None, statuses: tuple[int, ...]) -> None:
        """Repeats a request until it gets one of `statuses`. An attempt whose answer is lost may have taken effect."""
        request = self.cluster.proxy, method, path, body, self.load.headers, PROGRESS_LIMIT_S
        await eventually(lambda: asyncio.to_thread(lambda: call(*request)[0] in statuses), f"{method} {path} has not succeeded")

    async def member(self):
        """Chooses an etcd member, mostly the leader."""
        etcd = self.cluster.etcd
        member = await asyncio.to_thread(etcd.leader) if self.random.random() < LEADER_SHARE else self.random.choice(etcd.members)
        note(f"  etcd member {member.name}")
        return member

    async def kill_member(self, _node: Node) -> None:
        (await self.member()).kill()
        await self.failover()

    async def freeze_member(self, _node: Node) -> None:
        (await self.member()).freeze()
        await self.failover()

    async def partition_member(self, _node: Node) -> None:
        """Cuts a member from its peers, in one direction or both. The nodes still reach it."""
        name = (await self.member()).name
        sides = [[name], [peer for peer in self.log_hosts if peer != name]]
        self.random.shuffle(sides)
        self.random.choice([self.network.drop, self.network.partition])(*sides)
        await asyncio.sleep(self.random.uniform(2, 4))
