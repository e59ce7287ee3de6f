// BullMQ's queues as its documentation shows them: node bullmq.mjs PRIMARY NODE,NODE,NODE
// Each call is a script over lists, sorted sets, hashes and streams, with arguments in cmsgpack.

import assert from "node:assert/strict";
import { Queue } from "bullmq";

const nodes = process.argv[3].split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});

const queue = new Queue("Paint", { connection: { sentinels: nodes, name: "mymaster" } });
const job = await queue.add("cars", { color: "blue" });
await queue.add("cars", { color: "red" }, { delay: 60_000 });
await queue.addBulk([
  { name: "houses", data: { color: "white" }, opts: { priority: 2 } },
  { name: "houses", data: { color: "green" }, opts: { priority: 1 } },
]);

assert.deepEqual(await queue.getJobCounts("wait", "delayed", "prioritized"), {
  wait: 1,
  delayed: 1,
  prioritized: 2,
});
assert.deepEqual((await queue.getPrioritized()).map(({ data }) => data.color), ["green", "white"]);
assert.equal(await job.getState(), "waiting");
await job.remove();
assert.equal(await queue.getJob(job.id), undefined);

await queue.close();
