"""Each client logs in over TLS, reads the catalog and runs a query with parameters."""

import json
import shutil
import subprocess
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import adbc_driver_postgresql.dbapi as adbc
import pandas as pd
import polars as pl
import pytest
import sqlalchemy

from postgres.pg_broker import COLUMN_NAMES, PASSWORD, PgBroker
from support import conda, node, postgres
from support.settings import REPOSITORY

HERE = Path(__file__).parent
JDBC_DRIVER = Path("/usr/share/java/postgresql.jar")


@pytest.fixture(scope="module")
def broker():
    with PgBroker(is_secured=True) as broker:
        yield broker


def output(*command, **options) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


@pytest.mark.parametrize("is_newest", [True, False])
def test_psql(broker, is_newest):
    program = conda.programs("postgresql", postgres.VERSION) / "psql" if is_newest else shutil.which("psql")
    if not program:
        pytest.skip("the system has no psql")

    def psql(script: str) -> str:
        return output(program, broker.url(), "--no-psqlrc", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1", input=script)

    assert psql("\\dt") == "public|trades|table|desk\n"
    described = [line.split("|") for line in psql("\\d trades").splitlines()]
    assert [column[0] for column in described] == COLUMN_NAMES
    assert described[3][:4] == ["price", "numeric(18,4)", "", "not null"] and described[7][1] == "text[]"
    assert all(word in psql("\\d+ public.trades\n\\dt+\n\\d\n\\l\n\\dn\n\\dv\n\\di\n\\du\n\\dp") for word in ("streamcast_ts", "UTF8", "public|desk"))
    assert psql("\\copy (SELECT size FROM trades) TO pstdout CSV") == "100\n200\n300\n"
    assert psql("\\set FETCH_COUNT 2\nSELECT size FROM trades;") == "100\n200\n300\n"
    if is_newest:
        assert psql("SELECT price FROM trades WHERE symbol = $1 AND size > $2 \\bind ABC 100 \\g") == "10.2500\n"


def test_sqlalchemy_and_pandas(broker):
    engine = sqlalchemy.create_engine(broker.url().replace("postgresql:", "postgresql+psycopg:"))
    inspector = sqlalchemy.inspect(engine)
    assert inspector.get_table_names() == ["trades"] and not inspector.has_table("secret")
    types = {column["name"]: str(column["type"]) for column in inspector.get_columns("trades")}
    assert list(types) == COLUMN_NAMES and types["price"] == "NUMERIC(18, 4)"
    query = sqlalchemy.text("SELECT time, size FROM trades WHERE symbol = :symbol AND time >= :start")
    frame = pd.read_sql(query, engine, params={"symbol": "ABC", "start": datetime(2025, 3, 4, 9, 30, 1, tzinfo=UTC)})
    assert frame.to_dict("records") == [{"time": pd.Timestamp("2025-03-04T09:30:30Z"), "size": 200}]
    assert list(pd.read_sql("trades", engine)["size"]) == list(pd.read_sql("SELECT size FROM trades", engine)["size"]) == [100, 200, 300]
    engine.dispose()


def test_adbc(broker):
    with adbc.connect(broker.url()) as connection, connection.cursor() as cursor:
        assert connection.adbc_get_table_schema("trades").names == COLUMN_NAMES
        catalogs = connection.adbc_get_objects(depth="all").read_all().to_pylist()
        tables = [table for catalog in catalogs for schema in catalog["catalog_db_schemas"] for table in schema["db_schema_tables"]]
        assert [(table["table_name"], len(table["table_columns"])) for table in tables] == [("trades", len(COLUMN_NAMES))]
        cursor.execute("SELECT time, price, tags FROM trades WHERE symbol = $1 AND size < $2", ("ABC", 200))
        (time, price, tags), = cursor.fetchall()
        assert (time, Decimal(price), tags) == (datetime(2025, 3, 4, 9, 30, 0, 1, UTC), Decimal("10.1"), ["a b", "c"])
        assert pl.read_database("SELECT * FROM trades", connection)["size"].to_list() == [100, 200, 300]


def test_jdbc(broker):
    if not JDBC_DRIVER.exists() or not shutil.which("javac"):
        pytest.skip("pgJDBC or a JDK is missing (libpostgresql-jdbc-java, default-jdk-headless)")
    url = f"jdbc:postgresql://localhost:{broker.pg_port}/market?sslmode=verify-full&sslrootcert={broker.certificate}"
    lines = output("java", "-Duser.timezone=Asia/Tokyo", "-cp", JDBC_DRIVER, HERE / "Client.java", url, "desk", PASSWORD).splitlines()
    assert lines[:2] == ["tables: trades", "columns: " + " ".join(COLUMN_NAMES)]
    assert lines[2:] == ["price: numeric 18 4", "keys: 0", *["10.1000 2025-03-04T09:30:00.000001Z [a b, c]"] * 7, "fetched: 5000"]


def test_node_postgres(broker):
    script = (HERE / "client.mjs").read_text()
    packages = REPOSITORY / "tests/.cache/node-tools"
    answer = json.loads(output(node.program(), "--input-type=module", "--eval", script, broker.url(), cwd=packages))
    assert answer == {
        "tables": [{"table_name": "trades"}],
        "trades": [{"time": "2025-03-04T09:30:00.000Z", "doubled": "20.2000", "tags": ["a b", "c"], "book": {"depth": 3}}],
    }


def test_the_statements_of_grafana(broker):
    """Grafana itself is not run. These statements have the form of those that its PostgreSQL data source sends."""
    path = "string_to_array(current_setting('search_path'),',')"
    on_path = f"""quote_ident(table_schema) IN (
        SELECT CASE WHEN trim(s[i]) = '"$user"' THEN user ELSE trim(s[i]) END
        FROM generate_series(array_lower({path},1), array_upper({path},1)) as i, {path} s)"""
    tables = f"""SELECT CASE WHEN {on_path} THEN quote_ident(table_name) ELSE quote_ident(table_schema) || '.' || quote_ident(table_name)
        END AS "table"
        FROM information_schema.tables WHERE quote_ident(table_schema) NOT IN ('information_schema', 'pg_catalog')
        ORDER BY CASE WHEN {on_path} THEN 0 ELSE 1 END, 1"""
    columns = f"""SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
        WHERE CASE WHEN array_length(parse_ident('trades'),1) = 2
              THEN quote_ident(table_schema) = (parse_ident('trades'))[1] AND quote_ident(table_name) = (parse_ident('trades'))[2]
              ELSE quote_ident(table_name) = 'trades' AND {on_path} END"""
    panel = """SELECT floor(extract(epoch from "time")/60)*60 AS "time", symbol AS metric, avg(size) FROM trades
        WHERE "time" BETWEEN '2025-03-04T09:00:00.123Z' AND '2025-03-04T10:00:00Z' GROUP BY 1, 2 ORDER BY 1 LIMIT 50"""
    with broker.connect() as connection:
        def rows(sql: str) -> list[tuple]:
            return connection.execute(sql, binary=True).fetchall()

        connection.execute("-- ping")
        assert rows("SELECT current_setting('server_version_num')::int/100 as version") == [(1700,)]
        assert rows("SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'") == []
        assert rows(tables) == [("trades",)]
        assert rows(columns)[:2] == [("litelink_offset", "bigint"), ("time", "timestamp with time zone")]
        assert rows(panel) == [(1741080600, "ABC", 150), (1741080660, "X'Z", 300)]
