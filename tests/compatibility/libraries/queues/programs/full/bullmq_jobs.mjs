// BullMQ: `node bullmq_jobs.mjs work`, or `send`. The jobs are those of __init__.py.

import { appendFileSync, existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const { REDIS_URL, KIND, LEDGER, DELAY_S } = process.env;
const connection = { url: REDIS_URL };
const attempts = KIND === "retries" ? 2 : 1;
const defaultJobOptions = { attempts, removeOnComplete: true, removeOnFail: true };
const queue = new Queue("jobs", { connection, defaultJobOptions });
queue.on("error", console.error);

async function perform({ data: name }) {
  const number = parseInt(name.split("-")[1]);
  const isFirstAttempt = !existsSync(`${LEDGER}.${number}`);
  appendFileSync(`${LEDGER}.${number}`, "");
  while (!number && !existsSync(`${LEDGER}.go`)) await setTimeout(20);
  if (KIND === "retries" && isFirstAttempt) {
    throw new Error("the other service is down");
  } else if (KIND === "enqueues" && !name.endsWith("child")) {
    await queue.add("job", `${name}child`);
  } else {
    appendFileSync(LEDGER, `${number}\n`);
  }
}

if (process.argv[2] === "work") {
  new Worker("jobs", perform, { connection }).on("error", console.error);
} else {
  for await (const line of createInterface({ input: process.stdin })) {
    const number = Number(line);
    const delayS = KIND === "delayed" && number ? (number % 2 ? Number(DELAY_S) : 3600) : 0;
    await queue.add("job", `job-${number}.`, { delay: 1000 * delayS });
    console.log("accepted", line);
  }
}
