// ioredis as its README shows it: node ioredis.mjs PRIMARY NODE,NODE,NODE

import assert from "node:assert/strict";
import { Cluster, Redis } from "ioredis";

const [primary, nodes] = process.argv.slice(2);
const addresses = nodes.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});

async function use(redis) {
  await redis.set("mykey", "value", "EX", 10);
  assert.equal(await redis.get("mykey"), "value");
  assert.deepEqual(await redis.pipeline().set("foo", "bar").get("foo").exec(), [
    [null, "OK"],
    [null, "bar"],
  ]);
  assert.deepEqual(await redis.multi().set("foo", 1).incr("foo").exec(), [
    [null, "OK"],
    [null, 2],
  ]);
  redis.defineCommand("myecho", { numberOfKeys: 1, lua: "return {KEYS[1],ARGV[1]}" });
  assert.deepEqual(await redis.myecho("k1", "a1"), ["k1", "a1"]);
}

const plain = new Redis(`redis://${primary}`);
await use(plain);

const subscriber = new Redis(`redis://${primary}`);
const heard = new Promise((resolve) => subscriber.on("message", (...words) => resolve(words)));
assert.equal(await subscriber.subscribe("news"), 1);
assert.equal(await plain.publish("news", "hello"), 1);
assert.deepEqual(await heard, ["news", "hello"]);

for (let key = 0; key < 50; key++) await plain.set(`user:${key}`, key);
const found = new Set();
for await (const keys of plain.scanStream({ match: "user:*" })) keys.forEach((key) => found.add(key));
assert.equal(found.size, 50);

const sentinel = new Redis({ sentinels: addresses, name: "mymaster" });
await use(sentinel);

const replica = new Redis({ sentinels: addresses, name: "mymaster", role: "slave" });
assert.equal(await replica.get("foo"), "2");
await use(replica);

const cluster = new Cluster(addresses);
await use(cluster);

for (const client of [plain, subscriber, sentinel, replica, cluster]) client.disconnect();
