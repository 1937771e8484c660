"""Transactions, cursors, cancellation, errors and the limits of a session."""

import contextlib
import random
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from psycopg import errors

from postgres.pg_broker import PgBroker
from sql.sql_broker import RUNAWAY
from support.broker import TIMEOUT_S
from support.lake_broker import until

STARTUP = b"\0\3\0\0user\0anyone\0\0"


@pytest.fixture(scope="module")
def broker():
    with PgBroker() as broker:
        broker.insert_ids(range(1000))
        yield broker


def packet(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">i", len(body) + 4) + body


def raw_connection(broker: PgBroker) -> socket.socket:
    return socket.create_connection(("127.0.0.1", broker.pg_port), TIMEOUT_S)


def read_to_end(link: socket.socket) -> bytes:
    try:
        return link.makefile("rb").read()
    except ConnectionResetError:
        return b""


@pytest.mark.parametrize(("sql", "state"), [
    ("SELEC 1", "42601"), ("SELECT 'open", "42601"), ("SELECT * FROM absent", "42P01"), ("SELECT absent FROM t", "42703"),
    ("SELECT absent(1)", "42883"), ("SELECT 1 / (id - 5) FROM t", "22012"), ("SELECT id, count(*) FROM t", "42803"),
    ("SELECT 'x'::int", "22P02"), ("INSERT INTO t VALUES (1)", "25006"), ("COPY t FROM STDIN", "25006"), ("COPY t TO '/tmp/t'", "0A000"),
    ("SET TIME ZONE 'Asia/Tokyo'", "0A000"), ("BEGIN ISOLATION LEVEL SERIALIZABLE", "0A000"), ("SHOW absent", "42704"),
    ("FETCH 1 FROM absent", "34000"), ("DECLARE c CURSOR FOR SELECT 1", "25P01"),
    ("SELECT value, 1 / (value - 300000) FROM generate_series(1, 400000)", "22012"),
])
def test_errors_have_a_state_and_leave_the_session_usable(broker, sql, state):
    with broker.connect() as connection:
        with pytest.raises(psycopg.Error) as failure:
            connection.execute(sql)
        assert failure.value.sqlstate == state, failure.value
        assert connection.execute("SELECT 1").fetchall() == [(1,)]


def test_a_failed_transaction_ignores_statements_until_it_is_rolled_back(broker):
    with broker.connect(autocommit=False) as connection:
        connection.execute("SET LOCAL application_name = 'inside'")
        with pytest.raises(errors.UndefinedTable), connection.transaction():
            connection.execute("SELECT * FROM absent")
        assert connection.execute("SHOW application_name").fetchone() == ("inside",)
        for error in (errors.UndefinedTable, errors.InFailedSqlTransaction):
            with pytest.raises(error):
                connection.execute("SELECT * FROM absent")
        connection.rollback()
        assert connection.execute("SHOW application_name").fetchone() == ("",)


def test_several_statements_and_pipelines_keep_their_order(broker):
    with broker.connect() as connection:
        cursor = connection.execute("SET extra_float_digits = 3; SELECT ';'; SHOW TABLES")
        assert cursor.nextset() and cursor.fetchall() == [(";",)]
        assert cursor.nextset() and cursor.fetchall() == [("secret",), ("t",), ("trades",)]
        with connection.pipeline():
            cursors = [connection.execute("SELECT id FROM t WHERE id = %s", [number], prepare=True) for number in range(8)]
        assert [cursor.fetchone()[0] for cursor in cursors] == list(range(8))


def test_a_cursor_reads_one_snapshot_in_steps(broker):
    with broker.connect(autocommit=False) as connection:
        with connection.cursor("ids") as cursor:
            cursor.execute("SELECT id FROM t WHERE id >= %s", [990])
            assert cursor.fetchmany(2) == [(990,), (991,)]
            broker.insert_ids(range(5000, 5001))
            assert connection.execute("SELECT max(id) FROM t").fetchone() == (5000,)
            cursor.scroll(6)
            assert cursor.fetchall() == [(998,), (999,)]
        with connection.cursor("endless") as cursor:
            assert cursor.execute("SELECT * FROM generate_series(1, 10000000000)").fetchone() == (1,)
            assert broker.running() == 1
            connection.commit()
            until(lambda: broker.running() == 0, "the cursor outlasts its transaction")


def test_a_query_ends_when_it_is_cancelled_times_out_or_loses_its_client(broker):
    with broker.connect() as connection, ThreadPoolExecutor() as pool:
        running = pool.submit(connection.execute, RUNAWAY)
        until(broker.running, "the query has not started")
        with raw_connection(broker) as link:
            link.sendall(packet(b"", struct.pack(">iii", 80877102, connection.info.backend_pid, 0)))
            read_to_end(link)
        assert not running.done(), "a wrong secret cancels nothing"
        connection.cancel_safe()
        assert isinstance(running.exception(TIMEOUT_S), errors.QueryCanceled)
        connection.cancel_safe()
        assert connection.execute("SELECT 1").fetchone() == (1,)
        connection.execute("SET statement_timeout = '200ms'")
        with pytest.raises(errors.QueryCanceled):
            connection.execute(RUNAWAY)
    until(lambda: broker.running() == 0, "a query still runs")
    with raw_connection(broker) as link:
        link.sendall(packet(b"", STARTUP) + packet(b"Q", RUNAWAY.encode() + b"\0"))
        until(broker.running, "the query has not started")
    until(lambda: broker.running() == 0, "the query outlasts its client")


def test_silent_connections_are_closed_and_block_no_login(broker):
    silent = [raw_connection(broker) for _ in range(300)]
    with broker.connect() as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)
    for link in silent:
        with link:
            assert read_to_end(link) == b""


def test_malformed_and_oversized_messages_end_only_their_connection(broker):
    rng = random.Random(1)
    valid = [packet(b"P", b"\0SELECT $1\0\0\1\0\0\6\xa4"), packet(b"B", b"\0\0\0\1\0\1\0\1\0\0\0\x0a\0\1\0\0\0\0\0\0\0\7\0\0"),
             packet(b"D", b"S\0"), packet(b"D", b"P\0"), packet(b"E", b"\0\0\0\0\1"), packet(b"C", b"P\0"), packet(b"S", b"")]
    for _ in range(150):
        messages = bytearray(packet(b"", STARTUP) + b"".join(valid))
        for _ in range(rng.randint(1, 3)):
            messages[rng.randrange(len(messages))] = rng.choice([0, 1, 0x7F, 0xFF, rng.randrange(256)])
        with raw_connection(broker) as link:
            link.sendall(messages)
            # The broker may have reset the connection already.
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_WR)
            read_to_end(link)
    with broker.connect() as connection, pytest.raises(psycopg.OperationalError):
        connection.execute(f"SELECT '{'x' * 3_000_000}'")
    with broker.connect() as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)
    assert "panicked" not in broker.log()


def test_an_upgrade_closes_sessions_and_listens_again():
    with PgBroker() as broker:
        with broker.connect() as connection:
            broker.output("upgrade")
            with pytest.raises(psycopg.OperationalError):
                connection.execute("SELECT 1")
        with broker.connect() as connection:
            assert connection.execute("SELECT count(*) FROM trades").fetchone() == (3,)


def test_a_rollback_undoes_a_setting(broker):
    with broker.connect() as connection:
        for end, name in [("ROLLBACK", ""), ("COMMIT", "changed")]:
            connection.execute(f"BEGIN; SET application_name = 'changed'; {end}")
            assert connection.execute("SHOW application_name").fetchone() == (name,)
