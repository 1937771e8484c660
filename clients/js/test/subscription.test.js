import assert from "node:assert/strict";
import { test } from "node:test";

import * as client from "../dist/streamcast.js";
import { Broker, eventually, hashPassword, ids, range, recordingSocket, rows, take } from "./support.js";

test("resumes across restarts, also before the first row", async (t) => {
  const broker = await Broker.start(t);
  await broker.insert("t", rows(1, 3));
  const subscription = broker.subscribe("t");
  await eventually(() => subscription.greeting);
  for (const [signal, first] of [["SIGKILL", 4], ["SIGTERM", 104]]) {
    broker.isMuted = true;
    await broker.insert("t", rows(first, first + 99));
    await broker.stop(signal);
    broker.isMuted = false;
    broker.cut();
    await broker.start();
    assert.deepEqual(ids(await take(subscription, 100)), range(first, first + 99));
  }
});

test("heartbeats keep a quiet connection, and their absence replaces a dead one", async (t) => {
  const broker = await Broker.start(t), errors = [];
  const quiet = client.subscribe(`ws://127.0.0.1:${broker.port}/t`, {
    heartbeatS: 1, shouldRetry: () => false, WebSocket: globalThis.WebSocket ?? (await import("ws")).WebSocket,
  });
  await eventually(() => quiet.greeting);
  const subscription = broker.subscribe("t", { heartbeatS: 1, onRetry: (error) => { errors.push(error.message); broker.isMuted = false; } });
  await eventually(() => subscription.greeting);
  broker.isMuted = true;
  await eventually(() => errors.length);
  await broker.insert("t", rows(1, 2));
  assert.deepEqual(ids(await take(subscription, 2)), [1, 2]);
  assert.deepEqual(ids(await take(quiet, 2)), [1, 2]);
  assert.equal(errors[0], "no heartbeat for 3 s");
  quiet.close();
});

test("backs off with jitter until shouldRetry declines", async (t) => {
  const broker = await Broker.start(t), delays = [];
  await broker.stop();
  const options = { minBackoffMs: 4, maxBackoffMs: 16, shouldRetry: (_, failures) => failures < 5, onRetry: (_, delayMs) => delays.push(delayMs) };
  await assert.rejects(take(broker.subscribe("t", { ...options, connectTimeoutMs: 1000 })), { name: "ConnectionError", code: 1006 });
  assert.deepEqual(delays.map((delayMs) => 2 ** Math.ceil(Math.log2(delayMs))), [4, 8, 16, 16]);
  assert.notEqual(delays[2], delays[3]);
});

test("a row resets the backoff, and a greeting does not", async (t) => {
  const broker = await Broker.start(t), failures = [];
  let greetings = 0;
  const subscription = broker.subscribe("t", { onGreeting: () => (greetings += 1), shouldRetry: (_, count) => failures.push(count) });
  for (const attempt of range(1, 3)) {
    await eventually(() => greetings === attempt);
    broker.cut();
  }
  await broker.insert("t", rows(1, 1));
  await take(subscription, 1);
  broker.cut();
  await eventually(() => failures.length === 4);
  assert.deepEqual(failures, [1, 2, 3, 1]);
});

test("a filter that JSON cannot represent is an error", async (t) => {
  const broker = await Broker.start(t);
  const values = [undefined, () => 1, new Map([["gte", 1]]), new Set([1]), Symbol("a"), NaN, /a/, new Date(NaN), [undefined], Array(1), { gte: undefined }];
  for (const where of [...values.map((id) => ({ id })), () => true, new Map([["id", 1]]), null, [], { [Symbol("id")]: 1 }]) {
    for (const open of [() => broker.subscribe("t", { where }), () => broker.connect().subscribe("t", { where }), () => broker.replay("t", { where })]) {
      assert.throws(open, TypeError);
    }
  }
  await broker.insert("timed", [1, 2].map((id) => ({ id, at: new Date(id) })));
  assert.deepEqual(ids(await take(broker.subscribe("timed", { offset: 0, where: { at: { gte: new Date(2) } } }), 1)), [2]);
});

test("a quiet filter resumes from its position", async (t) => {
  const broker = await Broker.start(t), received = [];
  const subscription = broker.subscribe("t", { where: { symbol: "rare" }, heartbeatS: 1, WebSocket: recordingSocket({ received }) });
  await eventually(() => subscription.greeting);
  await broker.insert("t", rows(1, 50));
  await eventually(() => received.includes('{"control":"position","offset":51}') && received.includes('{"control":"heartbeat"}'));
  broker.cut();
  await broker.insert("t", [{ id: 51, symbol: "rare" }]);
  assert.deepEqual(ids(await take(subscription, 1)), [51]);
  assert.equal(subscription.greeting.replay?.[0] ?? subscription.greeting.end_offset, 51);
});

test("notices arrive in order with the rows, and only once", async (t) => {
  const broker = await Broker.start(t), events = [];
  await broker.insert("t", rows(1, 2));
  const subscription = broker.subscribe("t", {
    offset: 0, onReplayEnd: ({ endOffset }) => events.push(`end ${endOffset}`), onErasure: ({ erased }) => events.push(`erased ${erased}`),
  });
  const consumed = (async () => {
    for await (const { row } of subscription) if (events.push(row.id) && row.id === 4) break;
  })();
  await eventually(() => events.length === 3);
  await broker.insert("t", rows(3, 3));
  await eventually(() => events.length === 4);
  await broker.run("erase", "t", "--offset", "2", "--yes");
  await eventually(() => events.length === 5);
  broker.cut();
  await broker.insert("t", rows(4, 4));
  await consumed;
  assert.deepEqual(events, [1, 2, "end 3", 3, "erased 2,3", 4]);
});

test("a full buffer pauses a durable stream and ends a live-only one", async (t) => {
  const broker = await Broker.start(t);
  await broker.insert("t", rows(1, 500));
  for (const limit of [{ maxBufferedRows: 50 }, { maxBufferedChars: 2500 }]) {
    const before = broker.connections, subscription = broker.subscribe("t", { offset: 0, ...limit });
    for (const id of range(1, 500)) {
      assert.deepEqual(ids(await take(subscription, 1)), [id]);
      await new Promise(setImmediate);
    }
    assert.ok(broker.connections > before + 1);
  }
  let error;
  const live = broker.subscribe("live", { maxBufferedRows: 5, shouldRetry: (failure) => !(error = failure) });
  await eventually(() => live.greeting);
  await broker.insert("live", rows(1, 6));
  await eventually(() => error);
  assert.deepEqual(ids(await take(live, 5)), range(1, 5));
  await assert.rejects(take(live), client.BufferFullError);
});

test("a recreated stream is an error", async (t) => {
  const broker = await Broker.start(t), subscription = broker.subscribe("t");
  await eventually(() => subscription.greeting);
  await broker.stop();
  await broker.start("other");
  await assert.rejects(take(subscription), client.StreamChangedError);
  await assert.rejects(take(broker.subscribe("t", { streamId: subscription.greeting.stream_id })), client.StreamChangedError);
});

test("filters, columns and time ranges", async (t) => {
  const broker = await Broker.start(t);
  await broker.insert("t", rows(1, 6));
  const read = (options) => take(broker.subscribe("t", { until: "now", ...options }));
  const filtered = await read({ offset: 2, where: { symbol: "odd", id: { lt: 6 } }, columns: ["id"] });
  assert.deepEqual(filtered.map(({ offset, row }) => [offset, row]), [[3, { id: 3 }], [5, { id: 5 }]]);
  assert.deepEqual(ids(await read({ last: 2 })), [5, 6]);
  assert.deepEqual(ids(await read({ since: new Date(0) })), range(1, 6));
  assert.deepEqual(ids(await read({ since: "1h", conflate: ["symbol"], everyMs: 10 })), [5, 6]);
  // The full buffer forces reconnects, which must keep the first connection's "now".
  const bounded = broker.subscribe("t", { offset: 0, until: "now", maxBufferedRows: 1 });
  await eventually(() => bounded.greeting);
  await broker.insert("t", rows(7, 8));
  assert.deepEqual(ids(await take(bounded)), range(1, 6));
});

test("a range by event time is kept across reconnects", async (t) => {
  const broker = await Broker.start(t);
  await broker.insert("timed", range(1, 8).map((id) => ({ id, at: new Date(id % 2 ? Date.now() - 1000 : 0).toISOString() })));
  const subscription = broker.subscribe("timed", { since: "1h", until: "now", maxBufferedRows: 1 });
  await eventually(() => subscription.greeting);
  broker.cut();
  assert.deepEqual(ids(await take(subscription)), [1, 3, 5, 7]);
});

test("a subscription to new rows resumes without backfills", async (t) => {
  const broker = await Broker.start(t);
  const subscription = broker.subscribe("timed");
  await eventually(() => subscription.greeting);
  broker.ingest("timed", { id: 1, at: new Date(0) });
  broker.cut();
  await broker.insert("timed", [{ id: 2, at: new Date().toISOString() }]);
  assert.deepEqual(ids(await take(subscription, 1)), [2]);
});

test("an interrupted snapshot is delivered once, followed by live rows", async (t) => {
  const broker = await Broker.start(t);
  await broker.insert("t", range(1, 600).map((id) => ({ id, symbol: `s${id % 300}` })));
  broker.cutAfterBytes = 5000;
  const subscription = broker.subscribe("t", { snapshot: "latest", maxBufferedRows: 10 });
  assert.deepEqual(ids(await take(subscription, 300)), range(301, 600));
  assert.equal(broker.connections, 2);
  broker.cut();
  await broker.insert("t", rows(601, 602));
  assert.deepEqual(ids(await take(subscription, 2)), [601, 602]);
});

test("large integers are exact in rows and filters", async (t) => {
  const broker = await Broker.start(t);
  const row = { id: 2n ** 53n + 1n, nested: [{ min: -(2n ** 63n) }, 2 ** 53 - 1, 1e300, 0.1 + 0.2], text: '\\",9007199254740993' };
  await broker.insert("any", [{ id: 2n ** 53n }, row]);
  assert.deepEqual((await take(broker.subscribe("any", { offset: 0, where: { id: row.id } }), 1))[0].row, row);
  await assert.rejects(broker.publish("any").send({ price: NaN }), TypeError);
});

test("refusals are typed errors", async (t) => {
  const broker = await Broker.start(t);
  await assert.rejects(take(broker.subscribe("missing")), client.NoSuchStreamError);
  await assert.rejects(take(broker.subscribe("t", { offset: 9 })), (error) => error instanceof client.NotReplayableError && error.reason.why === "ahead");
  await assert.rejects(take(broker.subscribe("t", { where: { nowhere: 1 } })), { code: 4400, message: /nowhere/ });
  assert.throws(() => broker.subscribe("t?offset=0"), TypeError);
});

test("abort throws its reason, and close ends the loop", async (t) => {
  const broker = await Broker.start(t), controller = new AbortController(), reason = new Error("stop");
  const aborted = take(broker.subscribe("t", { signal: controller.signal })), closed = broker.subscribe("t"), ended = take(closed);
  await eventually(() => closed.greeting);
  controller.abort(reason);
  await assert.rejects(aborted, reason);
  closed.close();
  assert.deepEqual(await ended, []);
});

test("each connection gets a new ticket", async (t) => {
  const broker = await Broker.start(t, { policy: `[[principal]]\nname = "ops"\npassword = "${hashPassword("correct horse")}"\ngrants = "*"\n` });
  const authorization = `Basic ${btoa("ops:correct horse")}`;
  const subscription = broker.subscribe("t", { authorization: async () => authorization });
  await eventually(() => subscription.greeting);
  broker.cut();
  await broker.publish("t", { authorization }).send({ id: 1 });
  assert.deepEqual(ids(await take(subscription, 1)), [1]);
  await assert.rejects(take(broker.subscribe("t", { authorization: "Bearer wrong" })), { name: "AuthenticationError", code: 401 });
});
