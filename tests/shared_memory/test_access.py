"""A client can read only the rows that it may read, and can harm neither the broker nor other clients through a ring."""

import ctypes
import errno
import mmap
import os
import random
import signal
import socket
import subprocess

import pytest

from harness.ws import CLOSE, frame
from shared_memory.fixtures import RING_BYTES, RingBroker
from shared_memory.raw_client import END, HEADER_BYTES, RETIRED, RawClient
from support.lake_broker import until
from support.settings import BINARY, seed

GRANTS = {"leaving": ["data.read=t"], "staying": ["data.read=t"], "stranger": ["data.read=live"], "operator": ["data.*=*", "control.*=*"]}


class SecuredBroker(RingBroker):
    """A broker with one API key for each name in `GRANTS`."""

    def __init__(self):
        super().__init__()
        self.serve_args += ["--keys", self.home / "keys"]
        self.tokens = {name: self.keys("add", name, *(f"--grant={grant}" for grant in grants)) for name, grants in GRANTS.items()}
        self.operator = self.client(token=self.tokens["operator"])

    def keys(self, *args) -> str:
        return subprocess.check_output([BINARY, "keys", *args, "--file", self.home / "keys"], stderr=subprocess.PIPE, text=True).strip()


@pytest.fixture
def secured():
    with SecuredBroker() as broker:
        yield broker


def assert_next_from_ring(reader: RawClient, note: str) -> None:
    row = reader.next()
    assert (row[2]["note"], reader.from_ring[-1:]) == (note, [row])


def test_a_reader_cannot_change_its_ring(broker):
    reader = broker.raw("/t")
    ring, libc = reader.attach(), ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    assert ring.capacity == RING_BYTES
    broker.insert_ids(range(1), "before")
    assert_next_from_ring(reader, "before")
    contents, path = ring.memory[:], f"/proc/self/fd/{ring.file}"

    with open(path, "r+b") as reopened:
        for file in ring.file, reopened.fileno():
            for change, *args in [
                (mmap.mmap, file, 0, mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE),
                (os.write, file, b"x"),
                (os.pwrite, file, b"x", HEADER_BYTES),
                (os.ftruncate, file, 0),
                (os.ftruncate, file, 2 * len(contents)),
                (os.posix_fallocate, file, 0, 2 * len(contents)),
                (os.open, path, os.O_RDWR | os.O_TRUNC),
                (ring.memory.madvise, mmap.MADV_REMOVE),
            ]:
                with pytest.raises(PermissionError):
                    change(*args)
            page = ctypes.c_size_t(mmap.PAGESIZE)
            address = ctypes.c_void_p(libc.mmap(None, page, mmap.PROT_READ, mmap.MAP_SHARED, file, ctypes.c_long(0)))
            assert (libc.mprotect(address, page, mmap.PROT_READ | mmap.PROT_WRITE), ctypes.get_errno()) == (-1, errno.EACCES)
            assert libc.munmap(address, page) == 0

    assert os.fstat(ring.file).st_size == len(contents)
    assert ring.memory.find(contents, 0) == 0
    broker.insert_ids(range(1), "after")
    assert_next_from_ring(reader, "after")


def revoke(broker: SecuredBroker, reader: RawClient) -> None:
    broker.keys("revoke", broker.tokens["leaving"].split("_")[1])
    broker.process.send_signal(signal.SIGHUP)
    assert reader.wait_for_close() == 4401


def close_as_operator(broker: SecuredBroker, reader: RawClient) -> None:
    (id,) = (entry["id"] for entry in broker.operator.admin("connections")["connections"] if entry["principal"] == "leaving")
    broker.operator.admin("disconnect", id=id)
    assert reader.wait_for_close() == 1001


def disconnect(_broker: SecuredBroker, reader: RawClient) -> None:
    reader.socket.close()
    # This reader still has its grant, so its ring may stay in use until the next check of grants.
    until(lambda: reader.ring.word(RETIRED), "the ring is still in use")


@pytest.mark.parametrize("leave", [revoke, close_as_operator, disconnect])
def test_a_former_reader_finds_no_later_row_in_its_mapping(secured, leave):
    leaving, staying = (secured.raw("/t", secured.tokens[name]) for name in ("leaving", "staying"))
    assert leaving.attach().inode == staying.attach().inode
    with secured.operator.publisher("t") as publisher:
        publisher.send({"id": 1, "note": "allowed"})
        assert_next_from_ring(leaving, "allowed")
        assert_next_from_ring(staying, "allowed")
        leave(secured, leaving)
        publisher.send({"id": 2, "note": "secret at once"})
        assert staying.next()[2]["note"] == "secret at once"
        staying.attach()
        publisher.send({"id": 3, "note": "secret later"})
        assert_next_from_ring(staying, "secret later")
    assert [(ring.holds("allowed"), ring.holds("secret")) for ring in leaving.rings] == [(True, False)]


def test_a_new_reader_finds_no_earlier_row_in_its_ring(broker):
    first = broker.raw("/t")
    first.attach()
    broker.insert_ids(range(1), "earlier")
    assert_next_from_ring(first, "earlier")
    second = broker.raw("/t")
    assert second.attach().inode == first.attach().inode
    broker.insert_ids(range(1), "later")
    assert_next_from_ring(first, "later")
    assert_next_from_ring(second, "later")
    assert not any(ring.holds("earlier") for ring in second.rings)


def test_a_client_without_a_grant_gets_no_file(secured):
    secured.raw("/t", secured.tokens["staying"]).attach()
    stranger = secured.tokens["stranger"]
    for target, token, status in ("/t", None, 401), ("/t", stranger, 403), ("/t?publish", None, 401), ("/t?publish", secured.tokens["staying"], 403):
        refused = secured.raw(target, token)
        refused.socket.shutdown(socket.SHUT_WR)
        refused.read_to_end()
        assert (refused.status, refused.rings) == (status, [])

    multiplexed = secured.raw("/?multiplex", stranger)
    assert multiplexed.request({"op": "subscribe", "id": 1, "stream": "t"}) == 1
    assert multiplexed.next()["code"] == 4403
    # The same connection does get the ring of a stream that it may read, and that is its only file.
    assert multiplexed.request({"op": "subscribe", "id": 2, "stream": "live"}) == 2
    multiplexed.attach()
    assert multiplexed.notice["id"] == 2
    multiplexed.send(frame(CLOSE, (1000).to_bytes(2, "big")))
    multiplexed.read_to_end()
    assert len(multiplexed.rings) == 1


def test_garbage_in_a_pipe_ends_only_its_publisher(broker):
    rng, reader, bystander = random.Random(seed()), broker.raw("/t"), broker.raw("/t?publish")
    damages = [
        *[lambda pipe: pipe.write(rng.randbytes(pipe.capacity // 2))] * 8,
        lambda pipe: pipe.set_word(END, pipe.position + pipe.capacity + 1),
        lambda pipe: pipe.set_word(END, pipe.position + pipe.capacity),
        lambda pipe: pipe.set_word(END, pipe.position - 1),
        lambda pipe: pipe.set_word(END, 1 << 63),
        lambda pipe: pipe.set_word(END, (1 << 64) - 1),
        # This frees the file's pages, which then read as zeros.
        lambda pipe: pipe.memory.madvise(mmap.MADV_REMOVE),
    ]
    stored = []

    def publish(publisher: RawClient) -> None:
        stored.append({"id": len(stored), "note": "valid"})
        assert publisher.request(stored[-1]) == {"ok": [len(stored)]}

    for damage in damages:
        with broker.raw("/t?publish") as publisher:
            for size in 0, HEADER_BYTES, 2 * len(publisher.ring.memory):
                with pytest.raises(PermissionError):
                    os.ftruncate(publisher.ring.file, size)
            assert "ok" not in publisher.request({"id": "not a number"})
            publish(publisher)
            damage(publisher.ring)
            publisher.wake()
            assert publisher.wait_for_close() in (1002, 1007, 1009)
        publish(bystander)
    assert bystander.ring.position > 0
    assert [reader.next()[2] for _ in stored] == stored
    assert broker.client().read("t").to_arrow().select(["id", "note"]).to_pylist() == stored
