"""A broker that listens for PostgreSQL clients, with trades that have a column of every type."""

from pathlib import Path

import psycopg

from harness.server import free_port
from sql.sql_broker import NO_SEALING, SqlBroker
from support.certificates import certificate

PASSWORD = "pass:word"
COLUMNS = {
    "time": {"type": "string", "format": "date-time"},
    "symbol": {"type": "string"},
    "price": {"type": "string", "format": "decimal(18,4)"},
    "size": {"type": "integer"},
    "ratio": {"type": ["number", "null"]},
    "buy": {"type": ["boolean", "null"]},
    "tags": {"type": ["array", "null"], "items": {"type": "string"}},
    "book": {"type": ["object", "null"], "properties": {"depth": {"type": "integer"}}, "required": ["depth"]},
}
COLUMN_NAMES = ["litelink_offset", *COLUMNS, "streamcast_ts"]
TRADES = [
    {"time": "2025-03-04T09:30:00.000001Z", "symbol": "ABC", "price": "10.1000", "size": 100, "ratio": 0.5, "buy": True,
     "tags": ["a b", "c"], "book": {"depth": 3}},
    {"time": "2025-03-04T09:30:30Z", "symbol": "ABC", "price": "10.2500", "size": 200},
    {"time": "2025-03-04T09:31:00Z", "symbol": "X'Z", "price": "99999999999999.9999", "size": 300},
]


class PgBroker(SqlBroker):
    """Has the streams `t`, `trades` and `secret`. If it `is_secured`, it has TLS, and the user `desk` may read `trades`."""

    def __init__(self, head: str = "", *, is_secured: bool = False, host: str = "127.0.0.1"):
        self.pg_port, self.is_secured = free_port(), is_secured
        super().__init__(NO_SEALING, head=f'postgres_listen = "{host}:{self.pg_port}"\n{head}')
        self.certificate: Path | None = None

    def __enter__(self) -> "PgBroker":
        self.start()
        self.output("create", "trades", "--schema", self.schema_file(COLUMNS, ["time", "symbol", "price", "size"]))
        self.output("create", "secret", "--schema", self.schema_file({"hidden_column": {"type": "string"}}, []))
        self.insert(TRADES, "trades")
        self.insert([{"hidden_column": "hidden value"}], "secret")
        if self.is_secured:
            self.stop()
            self.certificate, key = certificate(self.home, "server")
            self.password_hash = self.output("keys", "password", given=PASSWORD.encode()).decode().strip()
            self.write_policy("trades")
            self.api_key = self.output("keys", "add", "robot", "--grant", "data.read=trades", "--file", "keys.json").decode().strip()
            security = f'auth = {{ policy = "policy.toml", keys = "keys.json" }}\ntls = {{ cert = "{self.certificate}", key = "{key}" }}\n'
            self.config.write_text(security + self.config.read_text())
            self.start()
        return self

    def readiness(self) -> tuple[int, dict]:
        if not self.certificate:
            return super().readiness()
        return 200, {"status": "ready" if self.log().count("PostgreSQL protocol on") > 1 else "starting"}

    def write_policy(self, readable: str) -> None:
        grants = f'grants = {{ "data.read" = "{readable}" }}'
        (self.home / "policy.toml").write_text(f'[[principal]]\nname = "desk"\npassword = "{self.password_hash}"\n{grants}\n')

    def url(self, credentials: str = "desk:pass%3Aword") -> str:
        if not self.is_secured:
            return f"postgresql://anyone@127.0.0.1:{self.pg_port}/streamcast"
        return f"postgresql://{credentials}@localhost:{self.pg_port}/market?sslmode=verify-full&sslrootcert={self.certificate}"

    def connect(self, **options) -> psycopg.Connection:
        return psycopg.connect(self.url(), **{"autocommit": True} | options)
