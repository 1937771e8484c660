"""No password means no rows, and a stream without a grant is neither listed nor readable."""

import signal
import socket
import struct
import subprocess
import sys
import time

import psycopg
import pytest
from psycopg import errors

from postgres.pg_broker import PgBroker
from postgres.test_session import packet, raw_connection, read_to_end
from support.lake_broker import until
from support.settings import BINARY


@pytest.fixture(scope="module")
def broker():
    with PgBroker(is_secured=True) as broker:
        yield broker


@pytest.mark.parametrize("credentials", ["desk", "desk:wrong", "postgres", "postgres:postgres", "anonymous", "anonymous:pass%3Aword"])
def test_no_password_means_no_rows(broker, credentials):
    with pytest.raises(psycopg.OperationalError, match=r"no password supplied|authentication failed"):
        psycopg.connect(broker.url(credentials))


def test_a_query_in_place_of_the_password_is_not_run(broker):
    with raw_connection(broker) as link:
        link.sendall(packet(b"", b"\0\3\0\0user\0desk\0\0") + packet(b"Q", b"SELECT * FROM trades\0"))
        answer = read_to_end(link)
    assert answer.startswith(packet(b"R", struct.pack(">i", 3)) + b"E") and b"ABC" not in answer


def test_a_password_or_an_api_key_logs_in(broker):
    for url, user in [(broker.url(), "desk"), (broker.url(f"any:{broker.api_key}"), "robot"), (broker.url() + "&sslnegotiation=direct", "desk")]:
        with psycopg.connect(url) as connection:
            assert connection.pgconn.ssl_in_use
            count, name = connection.execute("SELECT count(*), current_user FROM trades").fetchone()
            assert count == 3 and user in name
    until(lambda: any("query" in line and "desk" in line and "trades" in line for line in broker.log().splitlines()), "no audit line")


def test_a_stream_without_a_grant_is_neither_listed_nor_readable(broker):
    with broker.connect() as connection:
        for table in ["information_schema.tables", "information_schema.columns", "pg_class", "pg_attribute", "pg_tables", "pg_type"]:
            text = str(connection.execute(f"SELECT * FROM {table}").fetchall())
            assert "secret" not in text and "hidden" not in text, table
        assert connection.execute("SELECT relname, to_regclass('secret') FROM pg_class").fetchall() == [("trades", None)]
        assert '"status":403' not in broker.log(), "a listing is no refused read"
        for sql in ["SELECT * FROM {}", "SELECT * FROM public.{}", "COPY {} TO STDOUT", "SELECT '{}'::regclass", "DESCRIBE {}"]:
            messages = set()
            for name in ("secret", "absent"):
                with pytest.raises((errors.InsufficientPrivilege, errors.UndefinedTable)) as failure:
                    connection.execute(sql.format(name))
                messages.add(str(failure.value).replace(name, ""))
            assert len(messages) == 1
    until(lambda: '"resource":"secret","status":403' in broker.log(), "no audit line")


def test_a_change_of_the_policy_applies_to_an_open_session():
    def is_refused(connection) -> bool:
        try:
            connection.execute("SELECT * FROM trades")
        except errors.InsufficientPrivilege:
            return True
        return False

    with PgBroker(is_secured=True) as broker, broker.connect() as connection:
        assert not is_refused(connection)
        connection.execute("DECLARE held CURSOR WITH HOLD FOR SELECT * FROM trades")
        broker.write_policy("t")
        broker.process.send_signal(signal.SIGHUP)
        until(lambda: is_refused(connection), "the grant still holds")
        time.sleep(1.1)
        with pytest.raises(errors.InsufficientPrivilege):
            connection.execute("FETCH 1 FROM held")


def test_sessions_count_towards_the_quota_of_connections():
    refusal = pytest.raises(psycopg.OperationalError, match="too many connections")
    with PgBroker("quotas = { connections = 2 }", is_secured=True) as broker, broker.connect(), broker.connect(), refusal:
        broker.connect()


def test_an_exposed_address_needs_a_policy(tmp_path):
    done = subprocess.run([BINARY, "--listen", "127.0.0.1:0", "--postgres-listen", "0.0.0.0:0"], cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 2 and b"--insecure" in done.stderr and not (tmp_path / "data").exists()


#: Runs in a network namespace of its own, where the loopback interface also has an address that is not a loopback one.
REMOTE_CLIENT = """
import psycopg
from postgres.pg_broker import PgBroker
with PgBroker("insecure = true", is_secured=True, host="0.0.0.0") as broker:
    for mode in ("require", "disable"):
        try:
            psycopg.connect(broker.url(), hostaddr="192.0.2.1", sslmode=mode, sslrootcert="absent").close()
            print("accepted")
        except psycopg.OperationalError as error:
            print(error)
"""


def test_a_remote_client_needs_tls():
    script = 'ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec "$0" -c "$1"'
    namespace = ["unshare", "--map-root-user", "--net", "sh", "-c"]
    if subprocess.run([*namespace, "ip link set lo up"], capture_output=True, check=False).returncode:
        pytest.skip("network namespaces or iproute2 are unavailable")
    client = f"import sys; sys.path = {sys.path!r}\n{REMOTE_CLIENT}"
    lines = subprocess.run([*namespace, script, sys.executable, client], stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    assert lines[0] == "accepted" and "TLS is required" in lines[1]


def test_plaintext_before_the_handshake_is_not_a_part_of_the_session(broker):
    with raw_connection(broker) as link:
        link.sendall(packet(b"", struct.pack(">i", 80877103)) + packet(b"", b"\0\3\0\0user\0desk\0\0"))
        link.shutdown(socket.SHUT_WR)
        assert b"R" not in read_to_end(link)
