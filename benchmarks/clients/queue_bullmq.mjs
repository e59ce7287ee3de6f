// The same as queue_tasks.py for BullMQ, which has to lie beside it: `node queue_bullmq.mjs worker`
// does the tasks, and `node queue_bullmq.mjs` sends them.

import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Queue, Worker } from "bullmq";

const servers = process.env.QUEUE_URLS.split(";").map((url) => new URL(url));
const connection =
  servers[0].protocol === "sentinel:"
    ? { name: "mymaster", sentinels: servers.map(({ hostname, port }) => ({ host: hostname, port: Number(port) })) }
    : { url: servers[0].href };

const now = () => Number(process.hrtime.bigint()) / 1e9;

if (process.argv[2] === "worker") {
  const work = async ({ data }) => appendFileSync(process.env.QUEUE_DONE, `${now()} ${data}\n`);
  new Worker("queues", work, { connection }).on("error", console.error);
} else {
  const queue = new Queue("queues", { connection });
  queue.on("error", console.error);
  for await (const line of createInterface({ input: process.stdin })) {
    let problem = "";
    try {
      await queue.add("work", Number(line));
    } catch (error) {
      problem = `${error.name}: ${error.message}`.replaceAll("\n", " ");
    }
    console.log(`${line} ${problem}`);
  }
  process.exit();
}
