// Reads the catalog and runs a query with node-postgres. The argument is the URL of the broker.
import pg from "pg";

const client = new pg.Client(process.argv[1]);
await client.connect();
const tables = await client.query("SELECT table_name FROM information_schema.tables WHERE table_schema = $1", ["public"]);
const trades = await client.query(
  "SELECT time, price * $1 AS doubled, tags, book FROM trades WHERE symbol = ANY($2) AND time < $3 LIMIT $4",
  [2, ["ABC", 'a "b"'], new Date("2025-03-04T09:30:01Z"), 5],
);
await client.end();
console.log(JSON.stringify({ tables: tables.rows, trades: trades.rows }));
