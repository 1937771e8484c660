"""A follower answers PostgreSQL clients with the rows of its leader."""

import psycopg

from harness.server import free_port
from replication.test_progress import ProgressCase
from support.batch_api_client import in_thread


class PostgresTests(ProgressCase):
    async def test_a_session_on_a_follower_sees_every_acknowledged_row_across_a_handover(self) -> None:
        port = free_port()
        leader, follower = await self.member("a"), await self.member("b", head=f"postgres_listen = '127.0.0.1:{port}'")
        await self.wait_for_status(follower, "ready")
        with psycopg.connect(host="127.0.0.1", port=port, autocommit=True) as connection:
            await self.insert(leader, 1)
            self.assertEqual(connection.execute("SELECT count(*) FROM r WHERE id > %s", [0]).fetchone(), (1,))
            with self.assertRaises(psycopg.errors.DivisionByZero):
                connection.execute("SELECT value, 1 / (value - 300000) FROM generate_series(1, 400000)")
            await in_thread(leader.tool, "cluster", "handover", "--to", "b")
            await self.insert(follower, 2)
            self.assertEqual(connection.execute("SELECT count(*) FROM r").fetchone(), (2,))
