// Bee-Queue.

import { once } from "node:events";
import Queue from "bee-queue";
import { note, runRole, url, watched } from "./caller.mjs";

const options = { redis: { url }, isWorker: process.argv[2] === "work" };
const notes = watched(new Queue("notes", options));
const urgent = watched(new Queue("urgent", options));
const close = () => Promise.all([notes.close(), urgent.close()]);
await Promise.all([notes.ready(), urgent.ready()]);

await runRole({
  work() {
    notes.process(async (job) => note(job.data.number));
    urgent.process(async (job) => 2 * job.data.number);
    return { close };
  },

  call: () => ({
    send: (number) => notes.createJob({ number }).save(),
    call: async (number) => once(await urgent.createJob({ number }).save(), "succeeded"),
    close,
  }),
});
