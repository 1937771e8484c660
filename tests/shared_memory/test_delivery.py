"""Overruns, erasures, large rows and upgrades, each on its own, and the broker's modes."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from streamcast_uring import Client, NotReplayableError

from python_client.market import take
from shared_memory.fixtures import CORES, GAUGE, RING_BYTES, Reader, RingBroker, flood
from support.broker import TIMEOUT_S
from views.view_api import poll


def both_readers(broker: RingBroker, stream: str) -> list[Reader]:
    """Starts the command, which has a plain connection, and the Python client, which has a multiplexed one."""
    readers = [Reader.of_command(broker, "command", f"{broker.url}:/{stream}"), Reader.of_python(broker, "python", stream)]
    for reader in readers:
        reader.wait_for_ring()
    return readers


def test_an_overrun_on_a_live_only_stream_reports_the_count_and_spares_other_subscriptions(broker):
    client, command = broker.client(), Reader.of_command(broker, "command", f"{broker.url}:/live")
    command.wait_for_ring()
    with client.subscribe(["live", "t"]) as rows, client.publisher("live") as publisher:
        broker.wait_for_ring_users(4)
        publisher.send_many({"id": id, "note": "read"} for id in range(3))
        assert [row["id"] for row in take(rows, 3)] == [0, 1, 2]
        command.wait_for_id(2)
        # The Python client reads only during a call, so it need not be stopped.
        with command.stopped():
            missed = flood(publisher)
        with pytest.raises(NotReplayableError) as raised:
            next(rows)
        assert (raised.value.code, raised.value.details["missed"]) == ("subscriber_overrun", missed)
        assert command.process.wait(TIMEOUT_S) != 0
        publisher.send({"id": 3, "note": "after the end"})
        broker.insert_ids(range(7, 9))
        assert [(row.stream, row["id"]) for row in take(rows, 2)] == [("t", 7), ("t", 8)]
    assert "subscriber_overrun" in command.log.read_text()
    assert f"missed {missed} messages" in command.log.read_text()


def test_a_stopped_reader_gets_no_erased_row(broker):
    command, python = readers = both_readers(broker, "t")
    with command.stopped(), python.stopped():
        broker.insert([{"id": id, "note": "erased" if id % 2 else "kept"} for id in range(6)])
        broker.erase({"note": "erased"})
        broker.insert_ids(range(6, 7), "kept")
    for reader in readers:
        reader.wait_for_id(6)
        assert (reader.ids(), reader.overruns()) == ([0, 2, 4, 6], 1), reader.name


def test_an_erasure_reaches_the_replaced_ring_of_an_idle_reader(broker):
    with broker.client().subscribe("t") as idle:
        broker.wait_for_ring_users(1)
        broker.insert([{"id": 0, "note": "erased"}])
        first_rings = broker.rings()
        with broker.client().subscribe("t"):
            poll(broker.rings, lambda rings: rings - first_rings)
            broker.erase({"note": "erased"})
        broker.insert([{"id": 1, "note": "kept"}])
        assert next(idle)["id"] == 1


def test_erasing_a_row_that_was_read_interrupts_no_reader(broker):
    broker.insert([{"id": 0, "note": "before the subscription"}])
    with Client(broker.url, retry_timeout=0).subscribe("t") as rows:
        for id, note in (1, "before the subscription"), (3, "read"):
            broker.wait_for_ring_users(1)
            broker.insert([{"id": id, "note": "read"}])
            assert next(rows)["id"] == id
            broker.insert([{"id": id + 1, "note": "unread"}])
            broker.erase({"note": note})
            assert next(rows)["id"] == id + 1


def test_rows_larger_than_the_pipe_and_than_half_a_ring_keep_their_place():
    lengths = [1, 300 << 10, 1, 1 << 20, RING_BYTES // 2 + 1, 1, RING_BYTES + 1, 1]
    notes = [(f"{id}abcdef" * length)[:length] for id, length in enumerate(lengths)]
    with RingBroker(head=f"transport_max_bytes = {2 * RING_BYTES}\nmax_row_bytes = {2 * RING_BYTES}") as broker:
        client, interruptions = broker.client(), []
        with client.subscribe("t", on_notice=interruptions.append) as rows, client.publisher("t") as publisher:
            broker.wait_for_ring_users(2)
            for id, note in enumerate(notes):
                publisher.send({"id": id, "note": note})
            assert [(row["id"], row["note"] == notes[row["id"]]) for row in take(rows, len(notes))] == [(id, True) for id in range(len(notes))]
            assert "interrupted" not in [notice.kind for notice in interruptions]
            broker.wait_for_ring_users(2)


def test_a_live_only_stream_loses_nothing_in_an_upgrade(broker):
    readers, with_pipe = both_readers(broker, "live"), broker.raw("/live?publish")
    assert with_pipe.request({"id": 0, "note": ""}) == {"ok": [None]}
    stop, ids = threading.Event(), itertools.count(2)

    def keep_publishing():
        while not stop.wait(0.005):
            publisher.send({"id": next(ids), "note": ""})

    # A publisher on TCP keeps its connection, so it sends no row twice.
    with Client(broker.tcp_url).publisher("live") as publisher, ThreadPoolExecutor() as pool:
        # One reader has unread rows in the old process's ring, and the other reads throughout.
        with readers[0].stopped():
            publisher.send({"id": 1, "note": ""})
            publishing = pool.submit(keep_publishing)
            try:
                broker.upgrade()
                readers[1].wait_for_ring()
            finally:
                stop.set()
                publishing.result()
        readers[0].wait_for_ring()
        publisher.send({"id": (last := next(ids)), "note": ""})
    assert with_pipe.wait_for_close() == 1012
    for reader in readers:
        reader.wait_for_id(last)
        assert reader.ids() == list(range(last + 1)), reader.name


@pytest.mark.parametrize(
    ("args", "shards"),
    [(["--io", "epoll"], 1), (["--busy-poll"], 1), (["--writer-core", str(CORES[0])], 2)],
    ids=["epoll", "busy-poll", "two-shards"],
)
def test_rows_pass_through_shared_memory_in_every_mode(args, shards):
    if len(CORES) < shards:
        pytest.skip("needs two cores")
    with RingBroker(*args) as broker:
        readers, client = [broker.raw("/t") for _ in range(6)], broker.client()
        assert len({reader.attach().inode for reader in readers}) == shards
        with client.subscribe("t") as rows, client.publisher("t") as publisher:
            assert all(poll(lambda: broker.by_shard(GAUGE), lambda users: sum(users) == len(readers) + 2))
            # The first rows each find an idle broker, and the others fill the pipe.
            for id in range(200):
                (publisher.send if id < 20 else publisher.submit)({"id": id, "note": f"{id:08}" * 1000})
            publisher.flush()
            received = [[row.offset, row.timestamp, row.data] for row in take(rows, 200)]
        assert [row[2] for row in received] == [{"id": id, "note": f"{id:08}" * 1000} for id in range(200)]
        for reader in readers:
            assert [reader.next() for _ in received] == reader.from_ring == received
