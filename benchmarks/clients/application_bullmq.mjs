// The jobs of applications.py for BullMQ, which has to lie beside it.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };
const data = { to: "somebody@example.com", subject: "x".repeat(100) };
const manifest = readFileSync(new URL("node_modules/bullmq/package.json", import.meta.url));
const seconds = {};

async function time(job, work) {
  const began = performance.now();
  try {
    await work();
    seconds[job] = (performance.now() - began) / 1000;
  } catch (error) {
    console.error(`${job}: ${error.message}`);
    seconds[job] = null;
  }
}

async function add(queue, count) {
  for (let number = 0; number < count; number++) await queue.add("mail", data);
}

function addBulk(queue, count) {
  return queue.addBulk(Array(count).fill({ name: "mail", data }));
}

async function addAndAwait(queue, worker, count) {
  for (let number = 0; number < count; number++) {
    await Promise.all([once(worker, "completed"), add(queue, 1)]);
  }
}

// Times a worker that empties the queue, which must have `count` jobs.
async function timeWorker(count, concurrency) {
  const worker = new Worker("mails", async () => {}, { connection, autorun: false, concurrency });
  await worker.waitUntilReady();
  await time(`a worker does ${count.toLocaleString("en")} jobs, ${concurrency} at once`, async () => {
    const done = new Promise((resolve) => worker.on("completed", () => --count || resolve()));
    worker.run();
    await done;
  });
  await worker.close();
}

const queue = new Queue("mails", { connection });
await queue.waitUntilReady();

const idle = new Worker("mails", async () => {}, { connection });
await addAndAwait(queue, idle, 3); // loads the scripts
await time("100 jobs, each after the last is done", () => addAndAwait(queue, idle, 100));
await idle.close();

await time("100 add, one after the other", () => add(queue, 100));
await time("addBulk(1000)", () => addBulk(queue, 1000));
await timeWorker(1100, 50);
await addBulk(queue, 500);
await timeWorker(500, 10);
await addBulk(queue, 200);
await timeWorker(200, 1);

if (!process.argv.includes("--brief")) {
  const others = Array.from({ length: 50 }, () => new Queue("mails", { connection }));
  await Promise.all(others.map((other) => other.waitUntilReady()));
  await time("50 programs add 200 jobs each", () => Promise.all(others.map((other) => add(other, 200))));
  await time("drain() of 10,000 jobs", () => queue.drain());
}

console.log(JSON.stringify({ version: JSON.parse(manifest).version, seconds }));
process.exit();
