// The requests and replies of redis_py_burst.py. The variable LIBRARY is ioredis or node-redis.

import { EventEmitter, once } from "node:events";
import Redis from "ioredis";
import { createClient } from "redis";
import { note, runRole, url, watched } from "./caller.mjs";

const messages = new EventEmitter(); // Each event is named after its channel.
const onMessage = (channel, text) => messages.emit(channel, Number(text));

const libraries = {
  ioredis() {
    const [client, subscriber] = [watched(new Redis(url)), watched(new Redis(url))];
    subscriber.on("message", onMessage);
    return { client, subscriber, subscribe: (channel) => subscriber.subscribe(channel) };
  },

  async "node-redis"() {
    const connect = () => watched(createClient({ url })).connect();
    const [client, subscriber] = [await connect(), await connect()];
    const subscribe = (channel) => subscriber.subscribe(channel, (text) => onMessage(channel, text));
    return { client, subscriber, subscribe };
  },
};
const { client, subscriber, subscribe } = await libraries[process.env.LIBRARY]();
const close = () => Promise.all([client.quit(), subscriber.quit()]);

await runRole({
  async work() {
    messages.on("notes", note);
    messages.on("urgent", (number) => client.publish(`reply:${number}`, `${2 * number}`));
    await subscribe("urgent");
    await subscribe("notes");
    return { close };
  },

  call: () => ({
    async send(number) {
      await subscribe(`reply:${number}`);
      await client.publish("notes", `${number}`);
      await subscriber.unsubscribe(`reply:${number}`);
    },
    async call(number) {
      const reply = once(messages, `reply:${number}`);
      await subscribe(`reply:${number}`);
      await client.publish("urgent", `${number}`);
      const [result] = await reply;
      await subscriber.unsubscribe(`reply:${number}`);
      return result;
    },
    close,
  }),
});
