import assert from "node:assert/strict";
import { test } from "node:test";

import * as client from "../dist/streamcast.js";
import { Broker, eventually, hashPassword, ids, range, rows, take } from "./support.js";

const labels = (messages) => messages.map(({ stream, row }) => `${stream} ${row.id}`).toSorted();

test("subscriptions share a connection, fail alone, and resume after an upgrade and a kill", async (t) => {
  const broker = await Broker.start(t), feed = broker.connect();
  const [odd, both] = [feed.subscribe("t", { offset: 0, where: { symbol: "odd" } }), feed.subscribe(["t", "any"], { offset: 0 })];
  await assert.rejects(take(feed.subscribe("missing")), client.NoSuchStreamError);
  await assert.rejects(take(feed.subscribe("t", { where: { symbol: "x".repeat(300_000) } })), RangeError);
  const exchange = async (id) => {
    for (const name of ["t", "any"]) await broker.insert(name, rows(id, id + 1));
    assert.deepEqual(ids(await take(odd, 1)), [id]);
    assert.deepEqual(labels(await take(both, 4)), [`any ${id}`, `any ${id + 1}`, `t ${id}`, `t ${id + 1}`]);
  };
  await exchange(1);
  await broker.run("upgrade");
  await exchange(3);
  assert.equal(broker.connections, 1);
  await broker.stop();
  await broker.start();
  await exchange(5);
  feed.close();
  assert.deepEqual(await take(odd), []);
  assert.throws(() => feed.subscribe("t"), /closed/);
});

test("a full buffer pauses only its subscription, and does not hold up a change", async (t) => {
  const broker = await Broker.start(t), feed = broker.connect();
  await broker.insert("t", rows(1, 400));
  const slow = feed.subscribe("t", { offset: 0, where: { symbol: ["odd"] }, maxBufferedRows: 10 });
  assert.deepEqual(ids(await take(feed.subscribe("t", { offset: 0 }), 400)), range(1, 400));
  const { t: offset } = await slow.change({ add: { symbol: ["even"] } });
  const expected = range(1, 400).filter((id) => id % 2 || id >= offset);
  assert.deepEqual(ids(await take(slow, expected.length)), expected);
  assert.equal(broker.connections, 1);
});

test("keys change at the acknowledged offset, also across reconnects", async (t) => {
  const broker = await Broker.start(t), subscription = broker.connect().subscribe("t", { where: { symbol: [] } });
  await eventually(() => subscription.greeting);
  await broker.insert("t", rows(1, 4));
  assert.deepEqual(await subscription.change({ add: { symbol: ["odd"] }, snapshot: true }), { t: 5 });
  await assert.rejects(subscription.change({ add: { id: [1] } }), client.RejectedError);
  for (const add of [{ symbol: [undefined] }, { symbol: "even" }, {}]) await assert.rejects(subscription.change({ add }), TypeError);
  await broker.insert("t", rows(5, 6));
  assert.deepEqual(ids(await take(subscription, 2)), [3, 5]);
  // The connection is cut within the snapshot, after the acknowledgement.
  broker.cutAfterBytes = 110;
  assert.ok((await subscription.change({ add: { symbol: ["even"] }, remove: { symbol: ["odd"] }, snapshot: true })).t >= 6);
  assert.equal(broker.connections, 2);
  broker.cut();
  await broker.insert("t", rows(7, 8));
  assert.deepEqual(ids(await take(subscription, 2)), [6, 8]);
});

test("a pattern reads later streams from their first row, with the current keys", async (t) => {
  const broker = await Broker.start(t), feed = broker.connect();
  const subscription = feed.subscribe("q.*", { where: { symbol: [] } });
  assert.deepEqual(await subscription.change({ add: { symbol: ["odd"] } }), {});
  await broker.run("create", "q.a");
  await broker.insert("q.a", rows(1, 2));
  assert.deepEqual(labels(await take(subscription, 1)), ["q.a 1"]);
  assert.deepEqual(Object.keys(await subscription.change({ add: { symbol: ["even"] } })), ["q.a"]);
  await broker.run("create", "q.b");
  await broker.insert("q.b", rows(1, 2));
  assert.deepEqual(labels(await take(subscription, 2)), ["q.b 1", "q.b 2"]);
  assert.deepEqual(labels(await take(feed.subscribe("q.*", { offset: 0, until: "now" }))), ["q.a 1", "q.a 2", "q.b 1", "q.b 2"]);
  await broker.run("delete", "q.a", "--yes");
  broker.cut();
  await broker.insert("q.b", rows(3, 3));
  assert.deepEqual(labels(await take(subscription, 1)), ["q.b 3"]);
});

test("a named cursor resumes after the last handled row", async (t) => {
  const broker = await Broker.start(t), feed = broker.connect();
  await broker.insert("t", rows(1, 9));
  for await (const { row } of feed.subscribe("t", { offset: 0, cursor: "c" })) if (row.id === 3) break;
  assert.deepEqual(await feed.cursors("t"), [{ name: "c", offset: 3, lag: 7 }]);
  const manual = broker.subscribe("t", { offset: 0, cursor: "c", autoCommit: false });
  assert.deepEqual(ids(await take(manual, 2)), [3, 4]);
  await manual.commit();
  for await (const { row } of manual) if (row.id === 7) break;
  const automatic = feed.subscribe(["t", "live"], { cursor: "c" });
  assert.deepEqual(ids(await take(automatic, 3)), [5, 6, 7]);
  await eventually(async () => (await feed.cursors("t"))[0].offset === 7);
  await feed.setCursor("t", "other", 2);
  await feed.deleteCursor("t", "c");
  assert.deepEqual(await feed.cursors("t"), [{ name: "other", offset: 2, lag: 8 }]);
  await assert.rejects(take(feed.subscribe("any", { cursor: "x".repeat(1000) })), client.RequestError);
});

test("a subscription without a grant is refused, and the others go on", async (t) => {
  const policy = `[[principal]]\nname = "ann"\npassword = "${hashPassword("correct horse")}"\ngrants = { "data.read" = ["t"], "data.publish" = ["t"] }\n`;
  const broker = await Broker.start(t, { policy }), authorization = `Basic ${btoa("ann:correct horse")}`;
  const feed = broker.connect({ authorization }), allowed = feed.subscribe("*", { offset: 0, cursor: "c" });
  await assert.rejects(take(feed.subscribe("any")), { name: "AuthenticationError", code: 4403 });
  await broker.publish("t", { authorization }).send({ id: 1 });
  assert.deepEqual(labels(await take(allowed, 1)), ["t 1"]);
  await assert.rejects(take(broker.connect({ authorization: "Bearer wrong" }).subscribe("t")), { code: 401 });
});
