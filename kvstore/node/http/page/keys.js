// The status page's key browser and editor, on /keys and /command.
"use strict";

// The stored key that the editor shows, as {key, text, isFixed}; null while a new key is entered.
// isFixed means that the value can't be edited here.
let opened = null;

const SHOWN_BYTES_MAX = 200000;

async function request(path, fields, options) {  // fetches JSON, for the selected database
  const answer = await fetchFromNode(`${path}?${new URLSearchParams({database: $("database").value, ...fields})}`, options);
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

async function ask(...words) {
  const found = await request("command", {}, {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(words)});
  if (found.status === "ERROR") throw new Error(found.code === "NOT_PRIMARY" ? "only the primary can do this" : found.message);
  return found.value;
}

function allow() {  // enables only the controls that can be used now
  const takesWrites = last && last.role === "PRIMARY";
  $("value").readOnly = !takesWrites || Boolean(opened && opened.isFixed);
  $("save").disabled = $("value").readOnly;
  $("delete").disabled = !takesWrites || !opened;
  say($("elsewhere"), ...takesWrites || !last ? [] : last.primary ? ["To change keys, open the page of the primary: ", pageOf(last.primary)] : ["Keys can't be changed while there is no primary."]);
}

function closeKey() {
  opened = null;
  $("key").value = $("value").value = "";
  showAs(false);
  allow();
}

// Close the open key, or Delete would remove the key of the same name in the new database.
$("database").addEventListener("change", () => {
  closeKey();
  $("found").replaceChildren();
  say($("outcome"), "");
  searchAgain();
});

function rowOf({key, type, bytes, ttl_ms}) {  // a field is null if the user may not see it
  return make("tr", {},
    make("td", {}, make("button", {type: "button", onclick: event => choose(key, event.target)}, visible(key))),
    make("td", {}, type ?? ""),
    make("td", {className: "number"}, bytes === null ? "" : byteSize(bytes)),
    make("td", {className: "number"}, ttl_ms === null ? "" : ttl_ms === -1 ? "never" : duration(Math.max(0, ttl_ms) / 1000)));
}

let searches = 0;  // counts the searches, so that only the latest shows its result
// Repeat the last search, if any. Keys are never listed before the user has asked for that.
const searchAgain = () => searches && $("search").requestSubmit();

$("search").addEventListener("submit", async event => {
  event.preventDefault();
  const search = ++searches, match = $("pattern").value || "*";
  try {
    const keys = new Map();
    let cursor = "0";
    do {
      const found = await request("keys", {match, cursor});
      if (search !== searches) return;
      for (const row of found.keys) keys.set(row.key, row);
      cursor = found.cursor;
    } while (cursor !== "0" && keys.size < 500);
    say($("count"), !keys.size ? (match === "*" ? "This database has no keys." : "No key matches. * finds all keys.") : cursor === "0" ? plural(keys.size, "key") : `The first ${keys.size} keys`);
    $("found").replaceChildren(...[...keys.keys()].sort().map(key => rowOf(keys.get(key))));
  } catch (error) { if (search === searches) say($("count"), error.message); }
});

// How the first elements of a collection are read, and the columns of its table.
const ELEMENTS_MAX = 200;
const pairs = flat => flat.flatMap((word, i) => i % 2 ? [] : [[word, flat[i + 1]]]);
const COLLECTIONS = {
  hash: {count: "HLEN", read: ["HSCAN", "0", "COUNT", ELEMENTS_MAX], names: ["Field", "Value"], rows: found => pairs(found[1])},
  list: {count: "LLEN", read: ["LRANGE", "0", ELEMENTS_MAX - 1], names: ["Index", "Element"], rows: found => found.map((element, i) => [String(i), element])},
  set: {count: "SCARD", read: ["SSCAN", "0", "COUNT", ELEMENTS_MAX], names: ["Member"], rows: found => found[1].map(member => [member])},
  zset: {count: "ZCARD", read: ["ZRANGE", "0", ELEMENTS_MAX - 1, "WITHSCORES"], names: ["Member", "Score"], rows: pairs},
  stream: {count: "XLEN", read: ["XREVRANGE", "+", "-", "COUNT", ELEMENTS_MAX], names: ["Time", "Id", "Fields"],
    rows: found => found.map(([id, fields]) => [new Date(parseInt(id)).toLocaleString(), id, pairs(fields).map(pair => pair.join(": ")).join("\n")])},
};

async function showElements(key, type) {
  const {count, read: [command, ...words], names, rows} = COLLECTIONS[type];
  const [found, size] = await Promise.all([ask(command, key, ...words.map(String)), ask(count, key)]);
  const shown = rows(found).slice(0, ELEMENTS_MAX);
  $("elements").firstChild.replaceChildren(
    make("thead", {}, make("tr", {}, ...names.map(name => make("th", {scope: "col"}, name)))),
    make("tbody", {}, ...shown.map(row => make("tr", {}, ...row.map(cell => make("td", {}, visible(cell)))))));
  return `A ${type === "zset" ? "sorted set" : type} of ${plural(size, "element")}${size > shown.length ? `, of which these are ${shown.length}` : ""}. It can't be changed here.`;
}

function showAs(isCollection) {
  $("elements").hidden = !isCollection;
  $("text").hidden = isCollection;
}

async function choose(key, button) {
  const database = $("database").value;
  try {
    const type = await ask("TYPE", key), isCollection = type in COLLECTIONS;
    const told = isCollection ? await showElements(key, type) : "";
    const [text, left] = await Promise.all([isCollection ? "" : ask("GETRANGE", key, "0", String(SHOWN_BYTES_MAX)), ask("TTL", key)]);
    if (database !== $("database").value) return;
    if (left === -2) throw new Error("This key no longer exists.");
    for (const other of $("found").querySelectorAll("[aria-current]")) other.removeAttribute("aria-current");
    button.setAttribute("aria-current", "true");
    $("key").value = visible(key);
    $("value").value = visible(text);
    const isLong = new TextEncoder().encode(text).length > SHOWN_BYTES_MAX;
    // A value that the form has altered, for example by dropping carriage returns, is not editable.
    opened = {key, text, isFixed: isCollection || isLong || $("value").value !== text};
    showAs(isCollection);
    allow();
    say($("outcome"), [
      told,
      isCollection ? "" : isLong ? "This is only the beginning of a long value, which can't be changed here."
        : opened.isFixed ? "This value is binary, so it can't be changed here." : "",
      left >= 0 ? `It expires in ${plural(left, "second")}, even if you change it.` : ""].join(" ").trim());
  } catch (error) { say($("outcome"), error.message); }
}

$("key").addEventListener("input", () => {
  if (opened && opened.isFixed) $("value").value = "";
  opened = null;
  showAs(false);
  allow();
});
$("editor").addEventListener("submit", async event => {
  event.preventDefault();
  const old = opened, key = old ? old.key : $("key").value, text = $("value").value;
  if (old && old.text === text) return say($("outcome"), "Nothing was changed.");
  try {  // IFEQ and NX keep this from overwriting what someone else has written meanwhile
    if (await ask("SET", key, text, ...old ? ["IFEQ", old.text, "KEEPTTL"] : ["NX"]) === null)
      throw new Error(old ? "someone else has changed this key. Open it again to see the new value" : "this key already exists. Search for it to change it");
    // Leave the editor alone if the user has moved on to another key during the request.
    if (opened === old && (old || $("key").value === key)) opened = {key, text, isFixed: false};
    allow();
    say($("outcome"), "Saved.");
    searchAgain();
  } catch (error) { say($("outcome"), `Not saved: ${error.message.replace(/\.?$/, ".")}`); }
});
$("delete").addEventListener("click", async () => {
  const old = opened;
  if (!confirm(`Delete ${visible(old.key)}?`)) return;
  try {
    await ask("DELEX", old.key);
    if (opened === old) closeKey();
    say($("outcome"), "Deleted.");
    searchAgain();
  } catch (error) { say($("outcome"), error.message); }
});
