// Bull.

import Queue from "bull";
import { note, runRole, url, watched } from "./caller.mjs";

const notes = watched(new Queue("notes", url));
const urgent = watched(new Queue("urgent", url));
const close = () => Promise.all([notes.close(), urgent.close()]);

await runRole({
  work() {
    notes.process(async (job) => note(job.data.number));
    urgent.process(async (job) => 2 * job.data.number);
    return { close };
  },

  call: () => ({
    send: (number) => notes.add({ number }),
    call: async (number) => (await urgent.add({ number })).finished(),
    close,
  }),
});
