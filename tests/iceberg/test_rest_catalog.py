"""The read-only Iceberg REST catalog, used by PyIceberg and DuckDB."""

import json
import shutil
import subprocess
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

import duckdb
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.exceptions import ForbiddenError, NoSuchNamespaceError, ServiceUnavailableError, UnauthorizedError

from harness.lake import with_iceberg
from support import s3
from support.lake_broker import LakeBroker
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import command, log_ending_commands
from support.settings import BINARY
from support.table_readers import connect


def endpoint(broker: LakeBroker) -> str:
    return f"http://127.0.0.1:{broker.port}/iceberg"


def attach(db, broker: LakeBroker, authorization: str = "AUTHORIZATION_TYPE 'none'"):
    db.execute(f"ATTACH '' AS broker (TYPE iceberg, ENDPOINT '{endpoint(broker)}', {authorization})")
    return db


def request(broker: LakeBroker, method: str, path: str) -> tuple[int, dict]:
    try:
        answer = urllib.request.urlopen(urllib.request.Request(f"{endpoint(broker)}/v1/{path}", method=method))
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, json.load(answer)


def ids(catalog: RestCatalog, *table: str) -> list[int]:
    return sorted(catalog.load_table(table).scan().to_arrow()["id"].to_pylist())


class CatalogCase(AsyncCase):
    def run_command(self, broker: LakeBroker, *args) -> None:
        done = command(broker, *args)
        self.assertEqual(done.returncode, 0, done.stderr)


class LocalCatalog(CatalogCase):
    async def test_tables_follow_their_streams(self):
        with LakeBroker(lake="", head='[[stream]]\nname = "live"\ndurable = false') as broker:
            self.run_command(broker, "create", "a b.c", "--schema", broker.id_schema())
            catalog = RestCatalog("broker", uri=endpoint(broker))
            self.assertEqual(catalog.list_namespaces(), [("streams",), ("logs",)])
            self.assertEqual(catalog.list_namespaces("streams"), [])
            self.assertEqual(catalog.list_tables("streams"), [("streams", "a b.c"), ("streams", "t")])
            self.assertEqual(catalog.list_tables("logs"), [])
            self.assertEqual(ids(catalog, "streams", "a b.c"), [])
            db = attach(with_iceberg("httpfs"), broker)
            self.assertEqual(db.sql("SELECT id, note FROM broker.streams.t").fetchall(), [])
            for count in (3, 6):
                await broker.publish(count - 3, 3)
                self.run_command(broker, "flush", "t")
                self.assertEqual(ids(catalog, "streams", "t"), list(range(count)))
                self.assertEqual(db.sql("SELECT count(*), max(id) FROM broker.streams.t").fetchall(), [(count, count - 1)])
            self.assertEqual([row[2] for row in db.sql("SHOW ALL TABLES").fetchall()], ["a b.c", "t"])
            self.assertEqual([catalog.table_exists(name) for name in ("streams.t", "streams.live", "logs.t-v1")], [True, False, False])
            self.assertEqual([catalog.namespace_exists(name) for name in ("logs", "other")], [True, False])
            self.assertRaises(NoSuchNamespaceError, catalog.list_tables, "other")

            self.assertRaises(duckdb.Error, db.execute, "DROP TABLE broker.streams.t")
            refusal = {"error": {"message": "the catalog is read-only", "type": "ForbiddenException", "code": 403}}
            for method, path in [("DELETE", "namespaces/streams/tables/t"), ("POST", "namespaces/streams/tables/t"), ("POST", "namespaces")]:
                self.assertEqual(request(broker, method, path), (403, refusal))

            self.run_command(broker, "retire", "t", "--yes")
            self.assertEqual(ids(catalog, "streams", "t"), list(range(6)))

    async def test_a_migrated_stream_also_has_one_table_per_log(self):
        with LakeBroker(lake="") as broker:
            await broker.publish(0, 3)
            self.run_command(broker, *log_ending_commands(broker)["migrate"])
            catalog = RestCatalog("broker", uri=endpoint(broker))
            self.assertEqual(ids(catalog, "logs", "t-v2"), [])
            await broker.publish(3, 2)
            self.run_command(broker, "flush", "t")
            self.assertEqual(catalog.list_tables("streams"), [("streams", "t")])
            self.assertEqual(catalog.list_tables("logs"), [("logs", "t-v1"), ("logs", "t-v2")])
            self.assertEqual([catalog.table_exists(name) for name in ("streams.t", "logs.t", "logs.t-v3")], [True, False, False])
            self.assertEqual((ids(catalog, "logs", "t-v1"), ids(catalog, "logs", "t-v2")), ([0, 1, 2], [3, 4]))
            db = attach(with_iceberg("httpfs"), broker)
            query = 'SELECT count(*) FROM (FROM broker.logs."t-v1" UNION ALL BY NAME FROM broker.logs."t-v2")'
            self.assertEqual(db.sql(query).fetchall(), [(5,)])

    async def test_each_table_keeps_its_uuid_through_its_first_commit(self):
        with LakeBroker(lake="") as broker:
            catalog = RestCatalog("broker", uri=endpoint(broker))
            whole = catalog.load_table("streams.t").metadata.table_uuid
            await broker.publish(0, 3)
            self.run_command(broker, *log_ending_commands(broker)["migrate"])

            def uuids() -> list:
                return [catalog.load_table(name).metadata.table_uuid for name in ("streams.t", "logs.t-v1", "logs.t-v2")]

            before = uuids()
            self.assertEqual((before[0], len(set(before)), uuids()), (whole, 3, before))
            await broker.publish(3, 2)
            self.run_command(broker, "flush", "t")
            self.assertEqual((ids(catalog, "logs", "t-v2"), uuids()), ([3, 4], before))

    async def test_a_lost_table_is_an_error_and_not_empty(self):
        with LakeBroker(lake="maintain = false") as broker:
            await broker.publish(0, 3)
            self.run_command(broker, "flush", "t")
            shutil.rmtree(broker.table() / "metadata")
            self.assertRaises(ServiceUnavailableError, RestCatalog("broker", uri=endpoint(broker)).load_table, "streams.t")


class BucketCatalog(SharedBucketMixin, CatalogCase):
    def test_grants_apply_and_no_credentials_are_returned(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (home / "policy.toml").write_text("")

        def key(name: str, grant: str) -> str:
            args = [BINARY, "keys", "add", name, "--grant", grant, "--file", home / "keys.json"]
            return subprocess.run(args, capture_output=True, text=True, check=True).stdout.strip()

        reader, publisher = key("reader", "data.read=t"), key("publisher", "data.publish=t")
        head = f'auth = {{ policy = "{home}/policy.toml", keys = "{home}/keys.json" }}\n' + s3_head(self.store.endpoint)
        with LakeBroker("", head, f'published = "s3://tables/{self.bucket_prefix}"', s3_env()) as broker:
            self.run_command(broker, "create", "secret", "--schema", broker.id_schema())
            (home / "rows.ndjson").write_text('{"id":1}\n{"id":2}\n')
            self.run_command(broker, "ingest", "t", home / "rows.ndjson")
            self.run_command(broker, "flush", "t")

            catalog = RestCatalog("broker", uri=endpoint(broker), token=reader, **self.store.pyiceberg())
            self.assertEqual(catalog.list_tables("streams"), [("streams", "t")])
            self.assertEqual(ids(catalog, "streams", "t"), [1, 2])
            self.assertEqual(catalog.load_table("streams.t").config, {})
            for name in ("streams.secret", "streams.unknown", "logs.secret-v1"):
                self.assertRaises(ForbiddenError, catalog.load_table, name)
                self.assertRaises(ForbiddenError, catalog.table_exists, name)
            catalog = RestCatalog("broker", uri=endpoint(broker), token=publisher)
            self.assertEqual(catalog.list_tables("streams"), [])
            self.assertRaises(ForbiddenError, catalog.load_table, "streams.t")
            for token in ({}, {"token": "wrong"}):
                self.assertRaisesRegex(UnauthorizedError, "NotAuthorizedException", RestCatalog, "broker", uri=endpoint(broker), **token)

            db = connect({"endpoint": self.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY})
            attach(db, broker, f"TOKEN '{reader}'")
            self.assertEqual(db.sql("SELECT id FROM broker.streams.t ORDER BY 1").fetchall(), [(1,), (2,)])
            self.assertRaises(duckdb.Error, db.execute, "FROM broker.streams.secret")
