// A real broker ($STREAMCAST_BIN) behind a TCP proxy that can drop traffic.

import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import * as client from "../dist/streamcast.js";

const BINARY = process.env.STREAMCAST_BIN;
/** Without a global WebSocket, the tests pass in that of the `ws` package. */
const Socket = globalThis.WebSocket ?? (await import("ws")).WebSocket;
const DEFAULTS = { WebSocket: globalThis.WebSocket ? undefined : Socket, minBackoffMs: 10, maxBackoffMs: 200 };
const STREAMS = `
[[stream]]
name = "t"
exactly_once = true
key = ["symbol"]
limits = { max_message_bytes = 100000 }
schema = '{"type":"object","properties":{"id":{"type":"integer"},"symbol":{"type":["string","null"]}},"required":["id"]}'

[[stream]]
name = "doubles"
schema = '{"properties":{"x":{"type":"number"}},"required":["x"]}'

[[stream]]
name = "timed"
time = "at"
schema = '{"properties":{"id":{"type":"integer"},"at":{"type":"string","format":"date-time"}},"required":["id","at"]}'

[[stream]]
name = "timed2"
time = "at"
schema = '{"properties":{"id":{"type":"integer"},"at":{"type":"string","format":"date-time"}},"required":["id","at"]}'

[[stream]]
name = "any"
durable = true
exactly_once = true

[[stream]]
name = "live"
durable = false
`;

export class Broker {
  /** While set, the proxy discards everything that the broker sends, including its disconnects. */
  isMuted = false;
  /** If set, the proxy forwards this many more bytes from the broker and then cuts the connection. */
  cutAfterBytes = null;
  connections = 0;
  #sockets = new Set();

  /** Starts a broker for the test `t`. `policy` is the text of a policy file. */
  static async start(t, { policy } = {}) {
    const broker = Object.assign(new Broker(), { t, home: mkdtempSync(join(tmpdir(), "js-client-")) });
    writeFileSync(join(broker.home, "policy.toml"), policy ?? "");
    writeFileSync(join(broker.home, "streamcast.toml"), (policy ? '[auth]\npolicy = "policy.toml"\n' : "") + STREAMS);
    const proxy = createServer((socket) => broker.#forward(socket)).listen(0, "127.0.0.1");
    t.after(async () => {
      proxy.close();
      broker.cut();
      await broker.stop();
      rmSync(broker.home, { recursive: true });
    });
    await once(proxy, "listening");
    broker.proxyPort = proxy.address().port;
    await broker.start();
    return broker;
  }

  async start(root = "data") {
    const args = ["--config", "streamcast.toml", "--root", root, "--listen", "127.0.0.1:0"];
    this.process = spawn(BINARY, args, { cwd: this.home, stdio: ["ignore", "pipe", "pipe"] });
    let output = "";
    for (const stream of [this.process.stdout, this.process.stderr]) stream.on("data", (data) => (output += data));
    const port = () => /listens on http:\/\/127.0.0.1:(\d+)\D/.exec(output)?.[1];
    await eventually(() => port() || this.process.exitCode !== null);
    if (!(this.port = port())) throw new Error(output);
  }

  async stop(signal = "SIGKILL") {
    this.port = undefined;
    if (this.process.kill(signal)) await once(this.process, "exit");
  }

  /** Ends all proxied connections without a close frame. */
  cut() {
    this.#sockets.forEach((socket) => socket.destroy());
  }

  subscribe(name, options) {
    return client.subscribe(`ws://127.0.0.1:${this.proxyPort}/${name}`, this.#options(options));
  }

  publish(name, options) {
    return client.publish(`ws://127.0.0.1:${this.proxyPort}/${name}`, this.#options(options));
  }

  connect(options) {
    return client.connect(`ws://127.0.0.1:${this.proxyPort}`, this.#options(options));
  }

  replay(streams, options) {
    return client.replay(`ws://127.0.0.1:${this.proxyPort}`, streams, this.#options(options));
  }

  /** Runs a subcommand on the broker's data root. */
  run(...args) {
    return promisify(execFile)(BINARY, [...args, "--root", "data"], { cwd: this.home });
  }

  /** Publishes without the proxy. */
  async insert(name, rows) {
    const publisher = client.publish(`ws://127.0.0.1:${this.port}/${name}`, this.#options());
    await publisher.sendMany(rows);
    await publisher.close();
  }

  ingest(name, row) {
    execFileSync(BINARY, ["ingest", name, "-", "--root", "data", "--quiet"], { cwd: this.home, input: JSON.stringify(row) });
  }

  /** The `id` of every row in the stream `t`. */
  async ids() {
    return ids(await take(this.subscribe("t", { offset: 0, until: "now" })));
  }

  #options(options) {
    const end = new AbortController();
    this.t.signal.addEventListener("abort", () => end.abort());
    return { ...DEFAULTS, signal: end.signal, ...options };
  }

  #forward(socket) {
    if (!this.port) return socket.destroy();
    this.connections += 1;
    const upstream = connect(this.port, "127.0.0.1");
    this.#sockets.add(socket);
    socket.on("error", () => {}).on("close", () => upstream.destroy()).pipe(upstream);
    upstream.on("error", () => {}).on("close", () => this.isMuted || socket.end());
    upstream.on("data", (data) => {
      if (this.isMuted) return;
      if (this.cutAfterBytes === null) return socket.write(data);
      socket.write(data.subarray(0, this.cutAfterBytes));
      if ((this.cutAfterBytes -= data.length) > 0) return;
      this.cutAfterBytes = null;
      upstream.destroy();
    });
  }
}

/** Returns a WebSocket class that appends the messages of its sockets to `sent` and `received`. */
export function recordingSocket({ sent = [], received = [] }) {
  return class extends Socket {
    constructor(url) {
      super(url);
      this.addEventListener("message", ({ data }) => received.push(data));
    }

    send(text) {
      sent.push(text);
      super.send(text);
    }
  };
}

export const hashPassword = (input) => execFileSync(BINARY, ["keys", "password"], { input, encoding: "utf8" }).trim();

/** Polls until `condition` holds. The test's timeout is the limit. */
export async function eventually(condition) {
  while (!(await condition())) await sleep(10, undefined, { ref: false });
}

/** Consumes `count` messages, or all of them, and leaves the subscription open. */
export async function take(subscription, count = Infinity) {
  const iterator = subscription[Symbol.asyncIterator](), messages = [];
  while (messages.length < count) {
    const { done, value } = await iterator.next();
    if (done) break;
    messages.push(value);
  }
  return messages;
}

export const range = (first, last) => Array.from({ length: last - first + 1 }, (_, index) => first + index);
export const rows = (first, last) => range(first, last).map((id) => ({ id, symbol: id % 2 ? "odd" : "even" }));
export const ids = (messages) => messages.map(({ row }) => row.id);
