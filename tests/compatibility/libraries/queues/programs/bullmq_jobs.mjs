// BullMQ: `node bullmq_jobs.mjs work`, and as a producer `node bullmq_jobs.mjs show`, or `send`.

import assert from "node:assert/strict";
import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };

async function note(job) {
  appendFileSync(process.env.LEDGER, `${job.data}\n`);
}

async function paint(job) {
  const parts = await job.getChildrenValues();
  return [job.data.color, ...Object.values(parts)].join(" and ");
}

const roles = {
  work() {
    new Worker("notes", note, { connection });
    new Worker("Paint", paint, { connection });
  },

  async show() {
    const queue = new Queue("Paint", { connection });
    const events = new QueueEvents("Paint", { connection });
    await events.waitUntilReady();
    const blue = await queue.add("cars", { color: "blue" });
    assert.equal(await blue.waitUntilFinished(events), "blue");
    const late = await queue.add("cars", { color: "red" }, { delay: 1000 });
    assert.equal(await late.waitUntilFinished(events), "red");

    const flow = new FlowProducer({ connection });
    const door = { queueName: "Paint", name: "door", data: { color: "white" } };
    const house = { queueName: "Paint", name: "house", data: { color: "green" }, children: [door] };
    const { job } = await flow.add(house);
    assert.equal(await job.waitUntilFinished(events), "green and white");
    await Promise.all([queue.close(), events.close(), flow.close()]);
  },

  async send() {
    const queue = new Queue("notes", { connection });
    for await (const line of createInterface({ input: process.stdin })) {
      await queue.add("note", Number(line));
      console.log("accepted", line);
    }
    await queue.close();
  },
};
await roles[process.argv[2]]();
