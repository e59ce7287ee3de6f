// Runs a library's worker or caller in Node.js, as caller.py describes.

import { appendFileSync } from "node:fs";
import { createInterface } from "node:readline";

export const url = process.env.REDIS_URL;

export function note(number) {
  appendFileSync(process.env.LEDGER, `${number}\n`);
}

// Prints the error events of a library's object, and returns the object.
export function watched(emitter) {
  return emitter.on("error", (error) => console.error("error event:", error.message));
}

// `work` returns { close }, and `call` returns { send, call, close }.
export async function runRole(roles) {
  const { send, call, close } = await roles[process.argv[2]]();
  if (!send) return process.once("SIGTERM", close);

  // No send waits for the one before it, so a burst is one long pipeline.
  const sends = [];
  for await (const line of createInterface({ input: process.stdin })) {
    const [verb, number] = line.split(" ");
    if (verb === "send") sends.push(send(Number(number)));
    else console.log(`result ${await call(Number(number))}`);
  }
  await Promise.all(sends);
  await close();
}
