"""The limit on the memory of rings, and its release."""

import os
from contextlib import suppress
from pathlib import Path

from shared_memory.fixtures import RING_BYTES, RING_FILE, Reader, RingBroker, mapped_rings
from support.lake_broker import until
from views.view_api import poll


def ring_descriptors(pid: int) -> int:
    count = 0
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            count += RING_FILE in os.readlink(link)
    return count


def test_clients_use_the_socket_while_the_memory_for_rings_is_used_up():
    with RingBroker(head=f"max_shard_backlog_bytes = {4 * RING_BYTES}") as broker:
        holder, client = broker.raw("/live"), broker.client()
        only_ring = holder.attach().inode
        with client.subscribe("t") as rows, client.publisher("t") as publisher:

            def assert_delivers(id: int) -> None:
                publisher.send({"id": id})
                assert next(rows)["id"] == id

            assert_delivers(1)
            assert broker.rings() == {only_ring}
            assert "the client uses its socket" in broker.log()

            # The ring counts for as long as its former reader keeps it.
            holder.socket.close()
            until(lambda: only_ring not in broker.rings(), "the broker still maps the ring")
            assert_delivers(2)
            assert broker.raw("/t?publish").rings == []
            assert broker.rings() == set()

            holder.rings.pop().close()
            broker.wait_for_ring_users(1)
            assert_delivers(3)


def test_memory_and_descriptors_are_freed_after_the_clients_leave(broker):
    def feed_bytes() -> float:
        return sum(broker.by_shard("streamcast_feed_bytes"))

    client, killed = broker.client(), Reader.of_command(broker, "killed", f"{broker.url}:/t")
    descriptors = ring_descriptors(os.getpid())
    with client.subscribe(["t", "live"]) as rows, client.subscribe("t", where={"id": 1}) as filtered, client.publisher("t") as publisher:
        broker.wait_for_ring_users(5)
        publisher.send({"id": 1, "note": ""})
        assert next(rows)["id"] == next(filtered)["id"] == 1
        killed.wait_for_id(1)
        rings = broker.rings()
        assert len(rings) == 4
        assert rings & mapped_rings(os.getpid())
        poll(feed_bytes, lambda used: used >= 3 * RING_BYTES)
    killed.kill()
    broker.wait_for_ring_users(0)
    until(lambda: not rings & mapped_rings(os.getpid()), "the client still maps a ring")
    until(lambda: not broker.rings(), "the broker still maps a ring")
    assert ring_descriptors(broker.process.pid) == 0
    assert ring_descriptors(os.getpid()) <= descriptors
    poll(feed_bytes, lambda used: used < RING_BYTES)
