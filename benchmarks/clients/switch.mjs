// The applications of switch.py, which run until they are killed. BullMQ has to lie beside this file.

import { Queue, Worker } from "bullmq";
import Redis from "ioredis";

const keys = Number(process.argv[2]);
const connection = { url: process.env.REDIS_URL };
const redis = new Redis(connection.url);
const queue = new Queue("mail", { connection });
new Worker("mail", async () => "sent", { connection, concurrency: 10 });

function repeat(perSecond, work) {
  const began = performance.now();
  let count = 0;
  setInterval(() => {
    while (count < ((performance.now() - began) * perSecond) / 1000) work(count++);
  }, 5);
}

// The keys are visited in a fixed, scattered order. The last digit of a key's number gives its kind.
function change(count) {
  const number = (count * 7919) % keys;
  const key = `key:${number}`;
  if (number % 10 === 0) return redis.hincrby(key, "visits", 1);
  if (number % 10 <= 2) return redis.set(key, `session ${count}`, "EX", 7200);
  return count % 13 ? redis.set(key, `value ${count}`) : redis.del(key);
}

await redis.xgroup("CREATE", "orders", "billing", "$", "MKSTREAM");
repeat(750, change);
repeat(50, () => queue.add("mail", { to: "somebody@example.com", subject: "x".repeat(100) }));
repeat(100, (count) => redis.xadd("orders", "*", "order", count, "item", "x".repeat(50)));

// One entry in twenty stays pending.
const reader = redis.duplicate();
for (let count = 1; ; ) {
  const [[, entries]] = await reader.xreadgroup("GROUP", "billing", "ann", "BLOCK", 0, "STREAMS", "orders", ">");
  for (const [id] of entries) if (count++ % 20) redis.xack("orders", "billing", id);
}
