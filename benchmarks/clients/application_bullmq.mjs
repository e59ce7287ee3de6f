// The jobs of applications.py for BullMQ, which has to lie beside it.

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

const queue = new Queue("mails", { connection });
await queue.waitUntilReady();
await time("100 add, one after the other", () => add(queue, 100));
await time("addBulk(1000)", () => queue.addBulk(Array(1000).fill({ name: "mail", data })));

let left = 1100;
const worker = new Worker("mails", async () => {}, { connection, autorun: false, concurrency: 50 });
await worker.waitUntilReady();
await time("a worker does 1,100 jobs, 50 at once", async () => {
  const done = new Promise((resolve) => worker.on("completed", () => --left || resolve()));
  worker.run();
  await done;
});
await worker.close();

const others = Array.from({ length: 50 }, () => new Queue("mails", { connection }));
await Promise.all(others.map((other) => other.waitUntilReady()));
await time("50 programs add 200 jobs each", () => Promise.all(others.map((other) => add(other, 200))));
await time("drain() of 10,000 jobs", () => queue.drain());

console.log(JSON.stringify({ version: JSON.parse(manifest).version, seconds }));
process.exit();
