"""Readers in shared memory get exactly the rows of a socket subscriber, through overruns, kills, an erasure and an upgrade."""

import json
import random
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from shared_memory.fixtures import Reader, RingBroker, flood, mapped_rings
from support.broker import TIMEOUT_S
from support.lake_broker import until
from support.settings import BINARY, seed, size

ROUNDS = size("SHARED_MEMORY_ROUNDS", short=1, full=8)
#: Each publisher numbers its rows from one of these ids.
MAIN, THREAD, COMMAND = FIRST_IDS = 0, 10_000_000, 20_000_000


class Scenario:
    """Three exactly-once publishers and five readers in shared memory, and one subscriber on TCP."""

    def __init__(self, broker: RingBroker, rng: random.Random):
        self.broker, self.rng, self.client = broker, rng, broker.client()
        self.next_ids = {first: first for first in FIRST_IDS}
        self.publisher, self.stop = self.client.publisher("t", id="main"), threading.Event()
        self.command = broker.spawn([BINARY, "publish", f"{broker.url}:/t", "--publisher", "command", "--quiet"], stdin=subprocess.PIPE, text=True)
        self.reference = Reader.of_command(broker, "reference", f"{broker.tcp_url}/t", "--offset", "earliest")
        self.cursor_file = broker.home / "cursor"
        self.spinning = Reader.of_python(broker, "spinning", "t", f"{broker.url}?busy_poll", offset=0, cursor="spinning")
        self.filtered = Reader.of_python(broker, "filtered", "t", offset=0, cursor="filtered", where={"note": {"prefix": "A"}})
        self.readers = [
            Reader.of_command(broker, "plain", f"{broker.url}:/t", "--offset", "earliest", "--cursor", self.cursor_file),
            Reader.of_command(broker, "multiplexed", "t", "--url", broker.url, "--offset", "earliest", "--named-cursor", "multiplexed"),
            Reader.of_python(broker, "tables", "t", offset=0, cursor="tables", tables=True),
            self.filtered,
            self.spinning,
        ]

    def row(self, source: int, note: str) -> dict:
        self.next_ids[source] += 1
        return {"id": self.next_ids[source] - 1, "note": note}

    def keep_publishing(self, rng: random.Random) -> None:
        def rows(source: int) -> list[dict]:
            return [self.row(source, rng.choice("AB") + rng.randbytes(rng.randrange(60)).hex()) for _ in range(rng.randrange(1, 4))]

        with self.client.publisher("t", id="thread") as publisher:
            while not self.stop.wait(rng.random() / 20):
                print(*map(json.dumps, rows(COMMAND)), sep="\n", file=self.command.stdin, flush=True)
                publisher.send_many(rows(THREAD))

    def catch_up(self) -> int:
        """Publishes a row, waits until every reader has it, and returns its id."""
        self.publisher.send(row := self.row(MAIN, "A"))
        for reader in self.reference, *self.readers:
            reader.wait_for_id(row["id"])
        return row["id"]

    def settle(self) -> None:
        """Waits until every reader has caught up, and every reader and publisher uses shared memory."""
        self.catch_up()
        for reader in self.readers:
            reader.wait_for_ring()
        until(lambda: mapped_rings(self.command.pid, "rw-s") & self.broker.rings(), "the command has no pipe")
        self.broker.wait_for_ring_users(len(self.readers) + len(FIRST_IDS))

    def overrun(self, readers: list[Reader] | None = None) -> None:
        readers = readers or self.rng.sample(self.readers, 2)
        # A reader that happens to be on its socket when it stops is not overrun, so it gets another attempt.
        for _ in range(4):
            before = [reader.overruns() for reader in readers]
            with ExitStack() as stack:
                for reader in readers:
                    stack.enter_context(reader.stopped())
                self.next_ids[MAIN] += flood(self.publisher, self.next_ids[MAIN])
            self.catch_up()
            if not (readers := [reader for reader, count in zip(readers, before, strict=True) if reader.overruns() == count]):
                return
            self.settle()
        raise AssertionError(f"{[reader.name for reader in readers]} were not overrun")

    def kill_readers(self, readers: list[Reader] | None = None) -> None:
        def have_cursors() -> bool:
            named = [cursor for cursor in self.client.cursors("t") if cursor["offset"] > 1]
            return self.cursor_file.exists() and len(named) == len(self.readers) - 1

        until(have_cursors, "a cursor is not stored")
        for reader in readers or self.rng.sample(self.readers, 3):
            reader.kill()
            reader.start()

    def kill_broker(self) -> None:
        self.broker.kill()
        self.broker.start()

    def erase(self) -> None:
        """Erases a row that every reader already has, while one reader has unread rows in its ring."""
        id = self.catch_up()
        with self.rng.choice(self.readers).stopped():
            self.publisher.send(self.row(MAIN, "A"))
            self.broker.erase({"id": id})

    def run(self) -> None:
        self.settle()
        self.overrun(self.readers)
        # A spinning reader takes a whole core, so its next process sleeps.
        self.spinning.command[2] = self.broker.url
        self.kill_readers([self.spinning, self.readers[0]])
        faults = [self.overrun, self.kill_readers, self.kill_broker, self.kill_broker, self.erase, self.broker.upgrade] * ROUNDS
        self.rng.shuffle(faults)
        for fault in faults:
            self.settle()
            print(fault.__name__)
            fault()
        self.settle()


def test_readers_get_the_rows_of_a_socket_subscriber(broker):
    rng = random.Random(seed())
    scenario = Scenario(broker, rng)
    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(scenario.keep_publishing, random.Random(rng.random()))
        try:
            scenario.run()
        finally:
            scenario.stop.set()
            publishing.result()
    scenario.command.stdin.close()
    assert scenario.command.wait(TIMEOUT_S) == 0
    scenario.catch_up()

    expected = scenario.reference.rows()
    for first, end in scenario.next_ids.items():
        assert [row.id for row in expected if first <= row.id < first + THREAD] == list(range(first, end))
    for reader in scenario.readers:
        assert reader.rows() == [row for row in expected if reader is not scenario.filtered or row.note.startswith("A")], reader.name
        assert all(run[0].offset > 1 for run in reader.runs[1:]), f"{reader.name} ignored its cursor"
