// Two Socket.IO servers that send each other events. The variable ADAPTER names their adapter.

import { createServer } from "node:http";
import { createAdapter, createShardedAdapter } from "@socket.io/redis-adapter";
import { createAdapter as createStreamsAdapter } from "@socket.io/redis-streams-adapter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { note, runRole, url, watched } from "./caller.mjs";

const connect = () => watched(createClient({ url })).connect();
const [client, subscriber] = [await connect(), await connect()];
const adapters = {
  classic: () => createAdapter(client, subscriber),
  sharded: () => createShardedAdapter(client, subscriber),
  streams: () => createStreamsAdapter(client),
};
const io = new Server(createServer(), { adapter: adapters[process.env.ADAPTER]() });

async function close() {
  await io.close();
  await Promise.all([client.close(), subscriber.close()]);
}

await runRole({
  work() {
    io.on("note", note);
    io.on("double", (number, reply) => reply(2 * number));
    return { close };
  },

  call: () => ({
    send: (number) => io.serverSideEmit("note", number),
    call: (number) => io.serverSideEmitWithAck("double", number),
    close,
  }),
});
