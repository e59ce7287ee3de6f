// The same as shop.py, for the libraries of Node.js, which have to lie beside it.

import { setTimeout as sleep } from "node:timers/promises";

const PAUSE_MS = 100;

const [library, , workload, prefix, address] = process.argv.slice(2);
const url = `redis://${address}`;
const now = () => Number(process.hrtime.bigint()) / 1e9;
const ignore = () => {}; // without a listener for errors, the process would end

async function connect() {
  if (library === "node-redis") {
    const { createClient } = await import("redis");
    return createClient({ url }).on("error", ignore).connect();
  }
  const { Redis } = await import("ioredis");
  return new Redis(url).on("error", ignore);
}

// Starts a worker, and returns a function that adds a flow. Its parent job increments the key.
async function startFlows(client) {
  const { FlowProducer, Worker } = await import("bullmq");
  const options = { connection: { url } };
  const queueName = prefix.replaceAll(":", "-");
  const work = async (job) => job.name === "ship" && client.incr(job.data.key);
  new Worker(queueName, work, options).on("error", ignore);
  const flows = new FlowProducer(options).on("error", ignore);
  const children = [{ name: "pack", queueName }];
  return (key) => flows.add({ name: "ship", queueName, data: { key }, children });
}

async function report(key, call) {
  let problem = "";
  const began = now();
  try {
    await call();
  } catch (error) {
    problem = `${error.name}: ${error.message}`.replaceAll("\n", " ");
  }
  process.stdout.write(`${began} ${now()} ${key} ${problem}\n`);
}

const client = await connect();
const write = workload === "enqueue" ? await startFlows(client) : (key) => client.incr(key);
for (let number = 0; ; number++) {
  const key = `${prefix}:${number}`;
  if (workload === "pay") {
    for (const state of ["unpaid", "paid"]) await report(`${key}=${state}`, () => client.set(key, state));
  } else {
    await report(key, () => write(key));
  }
  await sleep(PAUSE_MS);
}
