import assert from "node:assert/strict";
import { cpSync, rmSync } from "node:fs";
import { test } from "node:test";

import * as client from "../dist/streamcast.js";
import { Broker, eventually, range, recordingSocket, rows, take } from "./support.js";

const outcomes = async (sends) => (await Promise.allSettled(sends)).map(({ value, reason }) => reason?.name ?? value);

test("pipelined sends keep their order, and close waits for them", async (t) => {
  const broker = await Broker.start(t), publisher = broker.publish("t");
  const sends = [...rows(1, 300).map((row) => publisher.send(row)), publisher.sendMany(rows(301, 302)), publisher.sendJson('{"id":303}')];
  await publisher.close();
  assert.deepEqual(await outcomes(sends), [...range(1, 300), [301, 302], [303]]);
  await assert.rejects(publisher.send({ id: 0 }), /closed/);
  assert.equal(await broker.publish("live").send({ id: 1 }), null);
});

test("a rejected batch does not affect those behind it", async (t) => {
  const broker = await Broker.start(t);
  for (const [publisherId, first] of [[undefined, 1], ["p", 4]]) {
    const publisher = broker.publish("t", { publisherId });
    const sends = [1, "x", 2, "y", "z", 3].map((id) => publisher.send({ id }));
    assert.deepEqual(await outcomes(sends), [first, "RejectedError", first + 1, "RejectedError", "RejectedError", first + 2]);
  }
  assert.deepEqual(await broker.ids(), [1, 2, 3, 1, 2, 3]);
});

test("concurrent sends share frames, and each has its own result", async (t) => {
  const broker = await Broker.start(t), isBad = (id) => [1, 500, 501, 2000].includes(id), stored = [];
  for (const publisherId of [undefined, "p"]) {
    const sent = [], publisher = broker.publish("t", { publisherId, WebSocket: recordingSocket({ sent }) });
    const sends = range(1, 2000).map((id) => publisher.send({ id: isBad(id) ? "x" : id }));
    const last = publisher.sendMany(rows(2001, 2002));
    assert.deepEqual(await outcomes(sends), range(1, 2000).map((id) => (isBad(id) ? "RejectedError" : stored.push(id))));
    assert.deepEqual(await last, [stored.push(2001), stored.push(2002)]);
    sent.length = 0;
    assert.deepEqual(await outcomes(range(1, 1000).map((id) => publisher.send({ id }))), range(1, 1000).map((id) => stored.push(id)));
    assert.equal(sent.length, 1);
  }
  assert.deepEqual(await broker.ids(), stored);
});

test("shared frames shrink to the stream's size limit", async (t) => {
  const broker = await Broker.start(t), symbol = "é".repeat(1000);
  for (const [publisherId, first] of [[undefined, 1], ["p", 301]]) {
    const publisher = broker.publish("t", { publisherId }), expected = range(first, first + 299);
    assert.deepEqual(await outcomes(expected.map((id) => publisher.send({ id, symbol }))), expected);
  }
  assert.deepEqual(await broker.ids(), range(1, 600));
});

test("a shared frame whose reply is lost is stored once", async (t) => {
  const broker = await Broker.start(t), publisher = broker.publish("t", { publisherId: "p" });
  await publisher.send({ id: 1 });
  broker.isMuted = true;
  const sends = rows(2, 100).map((row) => publisher.send(row));
  await eventually(async () => (await (await fetch(`http://127.0.0.1:${broker.port}/v1/streams/t/entries`)).json()).entries.length === 100);
  broker.cut();
  broker.isMuted = false;
  sends.push(...rows(101, 200).map((row) => publisher.send(row)));
  assert.deepEqual(await outcomes(sends), range(2, 200));
  assert.deepEqual(await broker.ids(), range(1, 200));
});

test("a number beyond 2^53 is a double, never a rounded integer", async (t) => {
  const broker = await Broker.start(t), sent = [2 ** 60, -1e20, 1e300];
  await assert.rejects(broker.publish("t").send({ id: 2 ** 60 }), client.RejectedError);
  await broker.insert("doubles", sent.map((x) => ({ x })));
  assert.deepEqual((await take(broker.subscribe("doubles", { offset: 0 }), 3)).map(({ row }) => row.x), sent);
});

test("lost replies are an error without an id, and are resolved with one", async (t) => {
  const broker = await Broker.start(t);
  for (const [publisherId, stored, expected] of [
    [undefined, 2, ["UnacknowledgedError", "UnacknowledgedError", 3]],
    ["p", 5, [5, "RejectedError", 6]],
  ]) {
    const publisher = broker.publish("t", { publisherId, maxInFlight: 2 });
    await publisher.send({ id: 1 });
    broker.isMuted = true;
    const results = outcomes([2, "x", 3].map((id) => publisher.send({ id })));
    await eventually(async () => (await (await fetch(`http://127.0.0.1:${broker.port}/v1/streams/t/entries`)).json()).entries.length === stored);
    broker.cut();
    broker.isMuted = false;
    assert.deepEqual(await results, expected);
  }
  assert.deepEqual(await broker.ids(), [1, 2, 3, 1, 2, 3]);
});

test("rows are stored exactly once across kills and cut connections", async (t) => {
  const broker = await Broker.start(t), publisher = broker.publish("t", { publisherId: "p" });
  const sends = range(0, 999).map((n) => publisher.sendMany(n % 100 === 50 ? [{ id: "x" }] : rows(2 * n, 2 * n + 1)));
  const results = outcomes(sends);
  for (const n of [100, 300, 500, 700]) {
    await sends[n];
    broker.cutAfterBytes = 900;
    await broker.stop();
    await broker.start();
  }
  assert.equal((await results).filter((result) => !Array.isArray(result)).length, 10);
  broker.cutAfterBytes = null;
  assert.deepEqual(await broker.ids(), range(0, 1999).filter((id) => (id >> 1) % 100 !== 50));
});

test("a new publisher continues the id and supersedes the old one", async (t) => {
  const broker = await Broker.start(t), old = broker.publish("t", { publisherId: "p" });
  await old.send({ id: 1 });
  assert.equal(await broker.publish("t", { publisherId: "p" }).send({ id: 2 }), 2);
  await assert.rejects(old.send({ id: 3 }), client.SupersededError);
});

test("acknowledged rows that the broker lost are reported", async (t) => {
  const broker = await Broker.start(t);
  await broker.stop("SIGTERM");
  cpSync(`${broker.home}/data`, `${broker.home}/older`, { recursive: true });
  await broker.start();
  const publisher = broker.publish("t", { publisherId: "p" });
  await publisher.send({ id: 1 });
  await broker.stop();
  rmSync(`${broker.home}/data`, { recursive: true });
  cpSync(`${broker.home}/older`, `${broker.home}/data`, { recursive: true });
  await broker.start();
  await assert.rejects(publisher.send({ id: 2 }), client.SequenceGapError);
});

test("a failed commit is an error without an id, and is retried with one", async (t) => {
  const broker = await Broker.start(t), retried = [];
  const setValidator = (validator) => fetch(`http://127.0.0.1:${broker.port}/v1/streams/any`, {
    method: "PATCH", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ validator }),
  });
  // Validation of this batch times out, which the broker reports as a failed commit.
  const batch = Array(1000).fill({ l: Array(300).fill(1) });
  assert.ok((await setValidator("entry.l.all(a, entry.l.all(b, a <= b))")).ok);
  await assert.rejects(broker.publish("any").sendMany(batch), client.CommitFailedError);
  const publisher = broker.publish("any", { publisherId: "p", minBackoffMs: 2000, maxBackoffMs: 2000, onRetry: (error) => retried.push(error.name) });
  const results = outcomes([publisher.sendMany(batch), publisher.send({ l: [] })]);
  await eventually(() => retried.length);
  await setValidator(null);
  assert.deepEqual(await results, [range(1, 1000), 1001]);
  assert.equal(retried[0], "CommitFailedError");
});

test("limits and aborts fail the pending sends", async (t) => {
  const broker = await Broker.start(t), controller = new AbortController();
  await assert.rejects(broker.publish("live", { publisherId: "p" }).send({}), { code: 4412 });
  await assert.rejects(broker.publish("t", { publisherId: "p" }).send({ id: 1, symbol: "x".repeat(100_000) }), { code: 1009 });
  await broker.stop();
  const publisher = broker.publish("t", { maxPending: 2, signal: controller.signal });
  const results = outcomes(rows(1, 3).map((row) => publisher.send(row)));
  controller.abort();
  assert.deepEqual(await results, ["AbortError", "AbortError", "BufferFullError"]);
});
