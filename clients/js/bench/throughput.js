// Measures pipelined `send` and `subscribe` against a broker of its own.
// Usage: node clients/js/bench/throughput.js BINARY [ROWS] [ws]
// With `ws`, the WebSocket class is that of the `ws` package.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";

import { connect, publish, subscribe } from "../dist/streamcast.js";

const [binary, count = "1000000", implementation] = process.argv.slice(2), rows = Number(count);
const options = { WebSocket: implementation && (await import(implementation)).WebSocket };
/** The number of sends that are awaited together. Two such groups are outstanding. */
const GROUP = 4000;
const CONFIG = `[[stream]]
name = "trades"
max_replay = ${2 * rows}
exactly_once = true
schema = '{"properties":{"id":{"type":"integer"},"symbol":{"type":"string"},"price":{"type":"number"}},"required":["id","symbol","price"]}'
`;

/** @param {string} name @param {() => Promise<void>} run */
async function measure(name, run) {
  const start = performance.now(), usage = process.cpuUsage();
  await run();
  const rate = rows / (performance.now() - start) / 1000, { user, system } = process.cpuUsage(usage);
  console.log(`${name}: ${rate.toFixed(2)} M rows/s, ${((user + system) / rows).toFixed(2)} µs of client CPU time per row`);
}

/** @param {string} url @param {string | undefined} publisherId */
async function sendRows(url, publisherId) {
  const publisher = publish(url, { ...options, publisherId });
  /** @type {Promise<unknown> | undefined} */
  let previous;
  for (let id = 0; id < rows;) {
    const sends = [];
    for (const end = Math.min(id + GROUP, rows); id < end; id++) sends.push(publisher.send({ id, symbol: "ABC", price: 100.25 }));
    await previous;
    previous = Promise.all(sends);
  }
  await previous;
  await publisher.close();
}

/** @param {AsyncIterable<{ offset: number | null }>} subscription */
async function readRows(subscription) {
  for await (const { offset } of subscription) if (offset === rows) break;
}

/** @param {import("node:child_process").ChildProcessWithoutNullStreams} broker @returns {Promise<string>} */
function addressOf(broker) {
  return new Promise((found, failed) => {
    let output = "";
    for (const stream of [broker.stdout, broker.stderr]) {
      stream.on("data", (data) => {
        const address = /listens on http:\/\/(127.0.0.1:\d+)\D/.exec((output += data))?.[1];
        if (address) found(`ws://${address}`);
      });
    }
    broker.on("exit", () => failed(new Error(output)));
  });
}

const home = mkdtempSync(join(tmpdir(), "js-bench-"));
writeFileSync(join(home, "streamcast.toml"), CONFIG);
const broker = spawn(resolve(binary), ["--config", "streamcast.toml", "--root", "data", "--listen", "127.0.0.1:0"], { cwd: home });
try {
  const address = await addressOf(broker), url = `${address}/trades`;
  await measure("send", () => sendRows(url, undefined));
  await measure("send, exactly once", () => sendRows(url, "bench"));
  await measure("subscribe", () => readRows(subscribe(url, { ...options, offset: 0 })));
  await measure("subscribe, on a feed", () => readRows(connect(address, options).subscribe("trades", { offset: 0 })));
} finally {
  if (broker.kill("SIGKILL")) await once(broker, "exit");
  rmSync(home, { recursive: true });
}
