// Two Hocuspocus servers that edit one document. Each note, request and reply is an entry in it.

import { Redis } from "@hocuspocus/extension-redis";
import { Hocuspocus } from "@hocuspocus/server";
import { note, runRole, url, watched } from "./caller.mjs";

const { hostname: host, port } = new URL(url);
const redis = new Redis({ host, port: Number(port) });
[redis.pub, redis.sub].forEach(watched);
const server = new Hocuspocus({ extensions: [redis] });
const connection = await server.openDirectConnection("shared");

const append = (name, number) => connection.transact((doc) => doc.getArray(name).push([number]));

function onAppend(name, listener) {
  const array = connection.document.getArray(name);
  array.forEach((number) => listener(number));
  array.observe(({ delta }) => delta.flatMap((change) => change.insert ?? []).forEach(listener));
}

async function close() {
  await connection.disconnect();
  await server.hooks("onDestroy", { instance: server });
}

await runRole({
  work() {
    onAppend("notes", note);
    onAppend("requests", (number) => setImmediate(append, "replies", 2 * number));
    return { close };
  },

  call() {
    let reply;
    onAppend("replies", (number) => reply.resolve(number));
    return {
      send: (number) => append("notes", number),
      async call(number) {
        reply = Promise.withResolvers();
        await append("requests", number);
        return reply.promise;
      },
      close,
    };
  },
});
