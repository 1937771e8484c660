"""Injects faults into a cluster, one at a time, and waits until it acknowledges rows again."""

import asyncio
import random
import shutil
import signal
import time
from collections import defaultdict

from cluster.clients import eventually, note
from cluster.ledger import Ledger
from cluster.network import Network
from support.cluster import Cluster, Node

#: Methods of `Nemesis`. Each takes a node, injects its fault, and returns when the fault should be healed.
FAULTS = ["kill", "wipe", "freeze", "isolate", "cut_from_log", "one_way", "lose_answers", "delay_answers", "hand_over", "bucket_outage"]
ETCD_FAULTS = ["kill_member", "freeze_member", "partition_member"]
#: After the first round of faults, which all strike the leader, the share that does.
LEADER_SHARE = 0.7


def faults_of(mode: str) -> list[str]:
    return FAULTS + (ETCD_FAULTS if mode == "etcd" else [])


class Nemesis:
    def __init__(self, cluster: Cluster, network: Network, ledgers: list[Ledger], seed: int):
        self.cluster, self.network, self.ledgers, self.seed = cluster, network, ledgers, seed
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
            if migration:
                await migration
            await asyncio.sleep(self.random.uniform(0, 0.5))

    async def heal(self) -> None:
        self.network.heal()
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
        return time.monotonic() - began

    async def failover(self) -> None:
        """Waits until the group works without the faulty server."""
        note(f"  acknowledged {await self.acknowledgement():.1f} s into the fault")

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
        running = [other for other in self.cluster.nodes if other is not node]

        def highest(metric: str) -> float:
            return max(other.replication(metric) for other in running)

        position = await eventually(lambda: asyncio.to_thread(highest, "position"), "no node reports its position")
        await eventually(lambda: asyncio.to_thread(lambda: highest("trimmed_position") > position + 1), "the log is not trimmed", 0.3)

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
