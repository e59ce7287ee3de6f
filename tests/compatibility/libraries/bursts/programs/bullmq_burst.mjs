// BullMQ.

import { Queue, QueueEvents, Worker } from "bullmq";
import { note, runRole, url, watched } from "./caller.mjs";

const options = { connection: { url } };

await runRole({
  work() {
    const notes = watched(new Worker("notes", async (job) => note(job.data), options));
    const urgent = watched(new Worker("urgent", async (job) => 2 * job.data, options));
    return { close: () => Promise.all([notes.close(), urgent.close()]) };
  },

  async call() {
    const notes = watched(new Queue("notes", options));
    const urgent = watched(new Queue("urgent", options));
    const events = watched(new QueueEvents("urgent", options));
    await events.waitUntilReady();
    return {
      send: (number) => notes.add("note", number),
      call: async (number) => (await urgent.add("double", number)).waitUntilFinished(events),
      close: () => Promise.all([notes.close(), urgent.close(), events.close()]),
    };
  },
});
