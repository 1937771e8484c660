"""An origin and two levels of relays under kills and partitions. It needs a network namespace of its own, so
`test_faults.py` runs it as a program.

    python -m relay.fault_run DIRECTORY SEED FAULTS
"""

import asyncio
import itertools
import json
import random
import sys
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import streamcast
import websockets

from cluster.clients import OFFICIAL, eventually, note
from cluster.ledger import make_row, schema
from cluster.network import Network
from support.broker import TWO_CORES, cancel_all
from support.cluster import TIMEOUT_S, Node
from support.settings import BINARY

STREAM = f"[[stream]]\nname = 'r'\nschema = '{json.dumps(schema(0))}'\nexactly_once = true\nmax_replay = 'unbounded'\n"
FAULTS = "kill_origin", "kill_middle", "kill_edge", "isolate_origin", "isolate_middle", "cut_uplink", "cut_downlink", "drop_one_way"
#: A short partition ends before a relay gives up on its server, and a long one after it has noticed a lost origin.
PARTITION_S = 0.5, 3, 6


class Tree:
    """The servers, each on its own machine. Each edge has both middle relays as its upstream."""

    def __init__(self, directory: Path, network: Network):
        def server(name: str, sections: str) -> Node:
            node = Node(name, network.add_host(name), directory, [str(BINARY)])
            node.config_path.write_text(f"root = '{node.root}'\nlisten = '{node.address}'\ninsecure = true\ncores = '{TWO_CORES[1]}'\n{sections}")
            return node

        def relay(name: str, upstream: list[Node], streams: str) -> Node:
            urls = [f"ws://{node.address}" for node in upstream]
            return server(name, f"[[relay]]\nupstream = {urls}\nstreams = ['{streams}']\ntimeout_s = 2\nslow = 'replay'\n")

        self.origin = server("origin", STREAM)
        self.middle = [relay("middle-a", [self.origin], "r"), relay("middle-b", [self.origin], "*")]
        self.edges = [relay("edge-a", self.middle, "r"), relay("edge-b", self.middle[::-1], "*")]
        self.servers = [self.origin, *self.middle, *self.edges]


class Run:
    """The clients and the faults. An exception in any task is a test failure."""

    def __init__(self, directory: Path, network: Network, tree: Tree, seed: int):
        self.directory, self.network, self.tree, self.random = directory, network, tree, random.Random(seed)
        self.pauses = random.Random(seed + 1)
        #: The frames that each raw subscriber has received, and the decoded rows of the inbox.
        self.received: dict[str, list] = {}
        self.kills, self.acknowledged, self.is_stopping = Counter(), 0, False

    async def session(self, node: Node, query: str, work) -> bool:
        """Runs `work(socket, greeting)` on a new connection. Returns whether it ended after the greeting by a failure."""
        socket = greeting = None
        try:
            socket = await websockets.connect(f"ws://{node.address}/r{query}", open_timeout=15, ping_interval=None)
            greeting = json.loads(await asyncio.wait_for(socket.recv(), 15))
            await work(socket, greeting)
            return False
        except websockets.ConnectionClosed as closed:
            # A request that was delayed in a partition can supersede a newer connection of the same publisher.
            assert closed.rcvd is None or closed.rcvd.code in (1013, 4409), f"{query} on {node.name}: {closed}"
        except (OSError, websockets.InvalidMessage):
            pass
        finally:
            if socket:
                socket.transport.abort()
        await asyncio.sleep(0.1)
        return greeting is not None

    async def publisher(self) -> None:
        """Publishes exactly once, through every server in turn."""

        async def work(socket, greeting) -> None:
            self.acknowledged = greeting["publisher"]["last_seq"]
            for _ in range(50):
                first, count = self.acknowledged + 1, self.pauses.randint(1, 5)
                await socket.send(json.dumps([first, [make_row("p", n) for n in range(first, first + count)]]))
                reply = json.loads(await asyncio.wait_for(socket.recv(), 2))
                assert reply["ok"][-1] == first + count - 1, reply
                self.acknowledged += count
                await asyncio.sleep(0.02)

        for node in itertools.cycle(self.tree.servers):
            if self.is_stopping:
                return
            try:
                async with asyncio.timeout(3):
                    await self.session(node, "?publish&publisher=p", work)
            except TimeoutError:
                pass

    async def pinned(self, node: Node) -> None:
        """Stays on one relay, and must lose its connection only when that relay is killed."""
        frames = self.received[f"pinned to {node.name}"] = []

        async def work(socket, _greeting) -> None:
            while True:
                frames.append(await socket.recv(decode=False))

        while True:
            kills = self.kills[node.name] if node.process else -1
            if await self.session(node, f"?offset={len(frames) + 1}", work):
                assert kills != self.kills[node.name], f"{node.name} closed its subscriber at offset {len(frames) + 1}"

    async def roaming(self, name: str, rewind: int) -> None:
        """Resumes on another relay after a few rows. It goes back by up to `rewind` rows, which must arrive unchanged."""
        frames = self.received[name] = []

        async def work(socket, greeting) -> None:
            start = greeting["replay"][0]
            for offset in range(start, len(frames) + self.pauses.randint(1, 300)):
                frame = await asyncio.wait_for(socket.recv(decode=False), 1 if offset > len(frames) else 15)
                frames.extend([frame] * (offset > len(frames)))
                assert frames[offset - 1] == frame, f"{name} got {frame} instead of {frames[offset - 1]}"

        while True:
            offset = max(1, len(frames) + 1 - self.pauses.randint(0, rewind))
            await self.session(self.pauses.choice(self.tree.servers[1:]), f"?offset={offset}", work)

    async def inbox(self, node: Node) -> None:
        store = await streamcast.SqliteStore.open(str(self.directory / f"inbox-{node.name}.db"))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(store.close)

            async def connect():
                """The inbox does not retry its first connection, which a slow machine can make a relay refuse."""
                inbox = streamcast.inbox(f"ws://{node.address}/r", subscriber="inbox", store=store, offset=1, **OFFICIAL)
                try:
                    return [await stack.enter_async_context(inbox)]
                except Exception as error:
                    note(f"the inbox cannot connect yet: {error!r}")

            [inbox] = await eventually(connect, "the inbox is not connected")
            rows = self.received[f"inbox on {node.name}"] = []
            while True:
                batch, _ = await inbox.recv_many(1000)
                rows += map(list, batch)
                await inbox.commit()
                await asyncio.sleep(0.2)

    async def watch(self) -> None:
        while True:
            for node in self.tree.servers:
                node.assert_running()
            await asyncio.sleep(0.2)

    async def inject(self, fault: str) -> None:
        origin, middle, edge = self.tree.origin, self.random.choice(self.tree.middle), self.random.choice(self.tree.edges)
        seconds, names = self.random.choice(PARTITION_S), [node.name for node in self.tree.servers]
        if victim := {"kill_origin": origin, "kill_middle": middle, "kill_edge": edge}.get(fault):
            note(f"{fault}: {victim.name}")
            self.kills[victim.name] += 1
            victim.kill()
            await asyncio.sleep(seconds / 3)
            return victim.start()
        sources, destinations = {
            "isolate_origin": ([origin.name], names[1:]),
            "isolate_middle": ([middle.name], [name for name in names if name != middle.name]),
            "cut_uplink": ([middle.name], [origin.name]),
            "cut_downlink": ([middle.name], [edge.name]),
            "drop_one_way": self.random.sample([[middle.name], [origin.name, edge.name]], 2),
        }[fault]
        note(f"{fault} for {seconds} s: {sources} to {destinations}")
        (self.network.drop if fault == "drop_one_way" else self.network.partition)(sources, destinations)
        await asyncio.sleep(seconds)
        self.network.heal()

    async def catch_up(self, end: int) -> None:
        for name, rows in self.received.items():
            await eventually(lambda: len(rows) >= end, f"{name} has not reached offset {end}")

    async def origin_frames(self) -> list[bytes]:
        """Reads the whole stream from the origin. Claiming the publisher id first fences any delayed frame."""
        async with asyncio.timeout(TIMEOUT_S), websockets.connect(f"ws://{self.tree.origin.address}/r?publish&publisher=p") as publisher:
            last_seq = json.loads(await publisher.recv())["publisher"]["last_seq"]
            async with websockets.connect(f"ws://{self.tree.origin.address}/r?offset=1") as socket:
                assert json.loads(await socket.recv())["end_offset"] == last_seq + 1 > self.acknowledged
                return [await socket.recv(decode=False) for _ in range(last_seq)]

    async def run(self, count: int) -> None:
        # The official client leaves failed futures behind when it reconnects.
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        tree = self.tree
        async with asyncio.TaskGroup() as tasks:
            others = [tasks.create_task(self.watch())]
            for node in tree.servers:
                node.start()
                await eventually(lambda: node.get("/readyz"), f"{node.name} is not ready")
            publisher = tasks.create_task(self.publisher())
            others += map(tasks.create_task, [*map(self.pinned, tree.servers[1:]), self.roaming("roaming", 0), self.roaming("rewinding", 2000)])
            others += map(tasks.create_task, map(self.inbox, tree.edges))
            await eventually(lambda: len(self.received) == 8, "an inbox is not connected")
            faults = [fault for _ in range(count) for fault in self.random.sample(FAULTS, len(FAULTS))][:count]
            for fault in faults:
                await self.inject(fault)
                # Half of the faults hit a tree that has not recovered from the previous one.
                if self.random.random() < 0.5:
                    await self.catch_up_with_publisher()
            await self.catch_up_with_publisher()
            self.is_stopping = True
            await publisher
            frames = await self.origin_frames()
            await self.catch_up(len(frames))
            await cancel_all(others)
        rows = list(map(json.loads, frames))
        assert [(offset, row) for offset, _, row in rows] == [(n, make_row("p", n)) for n in range(1, len(rows) + 1)]
        for name, received in self.received.items():
            assert received == (rows if name.startswith("inbox") else frames), f"{name} differs from the origin"
        note(f"after {count} faults, {len(self.received)} subscribers have the origin's {len(frames)} rows")

    async def catch_up_with_publisher(self) -> None:
        """Waits until a new row is acknowledged and has reached every subscriber."""
        before = self.acknowledged
        await eventually(lambda: self.acknowledged > before, "no row is acknowledged")
        await self.catch_up(self.acknowledged)


def main(directory: Path, seed: int, faults: int) -> None:
    network = Network()
    tree = Tree(directory, network)
    try:
        asyncio.run(Run(directory, network, tree, seed).run(faults))
    finally:
        for node in tree.servers:
            node.kill()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
