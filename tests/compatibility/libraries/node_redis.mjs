// node-redis as its README shows it: node node_redis.mjs PRIMARY NODE,NODE,NODE

import assert from "node:assert/strict";
import {
  BasicClientSideCache,
  createClient,
  createCluster,
  createSentinel,
  defineScript,
} from "redis";

const [primary, nodes] = process.argv.slice(2);
const addresses = nodes.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});

async function use(client) {
  await client.set("key", "value", { expiration: { type: "EX", value: 10 } });
  assert.equal(await client.get("key"), "value");
  assert.deepEqual(await client.multi().set("key", "1").incr("key").exec(), ["OK", 2]);
}

const add = defineScript({
  NUMBER_OF_KEYS: 1,
  SCRIPT: "return redis.call('GET', KEYS[1]) + ARGV[1];",
  parseCommand(parser, key, toAdd) {
    parser.pushKey(key);
    parser.push(toAdd.toString());
  },
  transformReply: (reply) => reply,
});

const plain = await createClient({ url: `redis://${primary}`, scripts: { add } }).connect();
await use(plain);
assert.equal(await plain.add("key", 3), 5);

const subscriber = await plain.duplicate().connect();
const heard = new Promise((resolve) =>
  subscriber.subscribe("news", (message, channel) => resolve([channel, message])).then(() =>
    plain.publish("news", "hello"),
  ),
);
assert.deepEqual(await heard, ["news", "hello"]);

const found = [];
for await (const keys of plain.scanIterator()) found.push(...keys);
assert.deepEqual(found, ["key"]);

const clientSideCache = new BasicClientSideCache();
const caching = await createClient({ url: `redis://${primary}`, RESP: 3, clientSideCache }).connect();
for (const value of ["1", "2"]) {
  await plain.set("key", value);
  while ((await caching.get("key")) !== value); // Wait for the invalidation.
  await caching.get("key");
}
assert.equal(clientSideCache.size(), 1);
assert.ok(clientSideCache.stats().hitCount >= 2);

const sentinel = await createSentinel({
  name: "mymaster",
  sentinelRootNodes: addresses,
  replicaPoolSize: 1, // Read from a replica.
}).connect();
assert.equal(sentinel.getReplicaNodes().size, addresses.length - 1);
await use(sentinel);

const rootNodes = addresses.map((socket) => ({ socket }));
const cluster = await createCluster({ rootNodes }).connect();
await use(cluster);

process.exit();
