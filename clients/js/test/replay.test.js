import assert from "node:assert/strict";
import { test } from "node:test";

import * as client from "../dist/streamcast.js";
import { Broker, ids, range, take } from "./support.js";

/** Starts a broker whose rows are 1 ms apart. They alternate between two streams, and the odd ones are stored in reverse. */
async function startWithRows(t, count) {
  const broker = await Broker.start(t), all = range(1, count).map((id) => ({ id, at: new Date(id) }));
  await broker.insert("timed", all.filter(({ id }) => id % 2).toReversed());
  await broker.insert("timed2", all.filter(({ id }) => id % 2 === 0));
  return broker;
}

test("streams merge by event time, and resume after a cut or from a cursor", async (t) => {
  const broker = await startWithRows(t, 2000), errors = [];
  broker.cutAfterBytes = 20_000;
  const replay = broker.replay("timed*", { onRetry: (error) => errors.push(error.name) }), first = await take(replay, 2), { cursor } = replay;
  assert.deepEqual(first.map(({ stream, offset }) => [stream, offset]), [["timed", 1000], ["timed2", 1]]);
  await broker.insert("timed", [{ id: 0, at: new Date(5000) }]);
  assert.deepEqual(ids(await take(replay)), range(3, 2000));
  assert.deepEqual(errors, ["ConnectionError"]);
  assert.deepEqual(ids(await take(broker.replay(["timed2", "timed"], { after: cursor, until: new Date(6) }))), [3, 4, 5]);
  const selected = await take(broker.replay(["timed", { stream: "timed2", where: { id: 1998 } }], { since: new Date(1996), until: new Date(3000), columns: ["id"] }));
  assert.deepEqual(selected.map(({ row }) => row), [{ id: 1997 }, { id: 1998 }, { id: 1999 }]);
  await assert.rejects(take(broker.replay("missing")), client.RequestError);
});

test("keys change from the next row on, and a refusal changes nothing", async (t) => {
  const broker = await startWithRows(t, 10), replay = broker.replay("timed*", { where: { id: [3, 4, 9] } });
  assert.deepEqual(ids(await take(replay, 1)), [3]);
  await replay.change({ add: { id: [1, 6] }, remove: { id: [4] } });
  await assert.rejects(replay.change({ add: { nowhere: [1] } }), client.RequestError);
  assert.deepEqual(ids(await take(replay)), [6, 9]);
});

test("a paced replay waits for each row, until it is closed or aborted", async (t) => {
  const broker = await startWithRows(t, 4), paced = broker.replay("timed*", { speed: 0.01 });
  await take(paced, 1);
  const start = performance.now();
  assert.deepEqual(ids(await take(paced)), [2, 3, 4]);
  assert.ok(performance.now() - start > 200);
  const controller = new AbortController();
  const [closed, aborted] = [{}, { signal: controller.signal }].map((options) => broker.replay("timed*", { speed: 1e-9, ...options }));
  await Promise.all([take(closed, 1), take(aborted, 1)]);
  const [rest, failed] = [take(closed), assert.rejects(take(aborted), { name: "AbortError" })];
  closed.close();
  controller.abort();
  assert.deepEqual(await rest, []);
  await failed;
});
