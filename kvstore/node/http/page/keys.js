// The status page's key search, on /keys, and the requests that the key editor shares with it.
"use strict";

const REPLY_TIMEOUT_MS = 30000;
const LISTED_KEYS_MAX = 500;

// The node has certainly not executed the request. After any other error, it may have.
class Refusal extends Error {}

async function request(path, fields, options) {
  const signal = AbortSignal.timeout(REPLY_TIMEOUT_MS);
  const fail = () => { throw new Error("this node did not answer"); };
  const answer = await fetchFromNode(`${path}?${new URLSearchParams(fields)}`, {...options, signal}).catch(fail);
  if (answer.ok) return answer.json().catch(fail);
  // A proxy in front of the node may have passed the request on before it failed.
  if (answer.status >= 500 && answer.status !== 503) throw new Error(`the reply was HTTP status ${answer.status}`);
  throw new Refusal((await answer.text().catch(fail)).trim());
}

async function runCommand(database, ...words) {
  const body = JSON.stringify(words.map(String));
  const reply = await request("command", {database}, {method: "POST", headers: {"Content-Type": "application/json"}, body});
  if (reply.status === "OK") return reply.value;
  if (reply.code === "UNKNOWN") throw new Error("the cluster did not confirm it in time");
  throw new Refusal(reply.code === "NOT_PRIMARY" ? "only the primary can do this" : reply.message);
}

const reasonOf = error => error.message.replace(/\.?$/, ".");

function makeKeyRow(database, {key, type, bytes, ttl_ms}) {  // a field is null if the user may not see it
  return make("tr", {},
    make("td", {}, make("button", {type: "button", tabIndex: -1, key, onclick: () => openKey(database, key)}, formatListedKey(key))),
    make("td", {}, type ?? ""),
    make("td", {className: "number"}, bytes === null ? "" : byteSize(bytes)),
    make("td", {className: "number"}, ttl_ms === null ? "" : ttl_ms === -1 ? "never" : duration(Math.max(0, ttl_ms) / 1000)));
}

let search = null;  // the latest search, as {database, match}; replies to earlier ones are dropped

async function findKeys(match) {
  const mine = search = {database: $("database").value, match};
  const keys = new Map();
  let cursor = "0", summary;
  $("listing").ariaBusy = "true";
  try {
    do {
      say($("count"), keys.size ? `Searching… ${plural(keys.size, "key")} so far` : "Searching…");
      const found = await request("keys", {...mine, cursor});
      if (search !== mine) return;
      for (const row of found.keys) keys.set(row.key, row);
      cursor = found.cursor;
    } while (cursor !== "0" && keys.size < LISTED_KEYS_MAX);
    if (!keys.size) summary = match === "*" ? "This database has no keys." : "No key matches. * finds all keys.";
    else summary = cursor === "0" ? plural(keys.size, "key") : `The first ${keys.size} keys`;
  } catch (error) {
    if (search !== mine) return;
    keys.clear();
    summary = `The search failed: ${reasonOf(error)}`;
  }
  $("listing").ariaBusy = "false";
  say($("count"), summary);
  $("found").replaceChildren(...[...keys.keys()].sort().map(key => makeKeyRow(mine.database, keys.get(key))));
  markOpenKey();
}

// Repeat the last search, if any. Keys are never listed before the user has asked for that.
const searchAgain = () => search && findKeys(search.match);

// The list is a single tab stop, so that the editor is one Tab away. The arrow keys move within it.
function setTabStop(button) {
  for (const each of $("found").querySelectorAll("button")) each.tabIndex = each === button ? 0 : -1;
}

function markOpenKey() {
  const buttons = [...$("found").querySelectorAll("button")];
  const current = buttons.find(button => button.key === opened.key && search.database === opened.database);
  for (const button of buttons) button.ariaCurrent = button === current ? "true" : null;
  setTabStop(current ?? buttons[0]);
}

$("found").addEventListener("keydown", event => {
  const row = event.target.closest("tr"), {firstChild, lastChild} = $("found");
  const next = {ArrowUp: row.previousSibling, ArrowDown: row.nextSibling, Home: firstChild, End: lastChild}[event.key];
  if (!next) return;
  event.preventDefault();
  const button = next.querySelector("button");
  setTabStop(button);
  button.focus();
});

$("search").addEventListener("submit", event => {
  event.preventDefault();
  $("found").replaceChildren();
  findKeys($("pattern").value || "*");
});

$("database").addEventListener("change", () => search && $("search").requestSubmit());
