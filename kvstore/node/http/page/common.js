// Elements, and formats of numbers and text, that all sections of the status page use.
"use strict";

const $ = id => document.getElementById(id);
const make = (name, fields = {}, ...children) => {
  const node = Object.assign(document.createElement(name), fields);
  node.append(...children);
  return node;
};
const draw = (name, attributes, text) => {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  if (text !== undefined) node.textContent = text;
  return node;
};
// Call refresh now, and again each time that it has ended and pauseMs() has passed. pollNow ends all pauses.
const pauses = new Set();
async function poll(refresh, pauseMs) {
  for (;;) {
    await refresh().catch(reportError);
    const {promise, resolve} = Promise.withResolvers();
    pauses.add(resolve);
    setTimeout(resolve, pauseMs());
    await promise;
    pauses.delete(resolve);
  }
}
const pollNow = () => pauses.forEach(end => end());
// Set an element's content, unless its text is unchanged. So a link in it does not lose the focus.
const say = (node, ...parts) => {
  if (node.textContent !== parts.map(part => part.textContent ?? part).join("")) node.replaceChildren(...parts);
};
const wholeNumber = count => count.toLocaleString("en-US");
const plural = (count, word) => `${wholeNumber(count)} ${word}${count === 1 ? "" : "s"}`;
const duration = seconds => {
  const [unit, size] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${Math.round(seconds / size)} ${unit}`;
};
const byteSize = bytes => {
  const [unit, size] = [["GiB", 2 ** 30], ["MiB", 2 ** 20], ["KiB", 2 ** 10]].find(([, size]) => bytes >= size) ?? ["B", 1];
  return `${+(bytes / size).toFixed(1)} ${unit}`;
};
const latency = ms => Math.round(ms) >= 1000 ? `${+(ms / 1000).toFixed(1)} s` : `${+ms.toFixed(ms < 1 ? 2 : ms < 10 ? 1 : 0)} ms`;
const roundTrip = ms => ms ? latency(ms) : "<1 ms";  // measured in whole milliseconds

// The node sends each byte that is not valid UTF-8 as a lone surrogate (PEP 383). Show it as \xNN.
const BYTES = /[\udc80-\udcff]/gu;
const visible = text => text.replace(BYTES, byte => `\\x${(byte.charCodeAt(0) & 255).toString(16)}`);

function escapeCharacter(character) {
  const code = character.codePointAt(0), named = {"\n": "n", "\r": "r", "\t": "t", '"': '"', "\\": "\\"}[character];
  if (named) return `\\${named}`;
  return code < 128 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u{${code.toString(16)}}`;
}

// A name that could be mistaken for another is quoted and escaped, as in redis-cli.
function formatKey(key) {
  if (!/^$|^[" ]| $|(?! )[\p{Cc}\p{Cf}\p{Cs}\p{Z}]/u.test(key)) return key;
  return `"${visible(key.replace(/["\\]|(?! )[\p{Cc}\p{Cf}\p{Z}]/gu, escapeCharacter))}"`;
}

// Tabs and line breaks stay as they are. Other control characters, and binary bytes, are escaped.
const formatText = text => visible(text.replace(/(?![\t\n])\p{Cc}/gu, escapeCharacter));

// The first characters of a text, without half of a surrogate pair at the end.
const cutText = (text, length) => text.slice(0, length).replace(/[\ud800-\udbff]$/, "");
const shorten = (text, length) => text.length > length ? `${cutText(text, length)}…` : text;

const LISTED_NAME_CHARS_MAX = 200;
const formatListedKey = key => shorten(formatKey(key), LISTED_NAME_CHARS_MAX);

// Each column is [title, a function from a row to its cell's content, the cells' CSS class].
// Strings are inserted as text, never as HTML.
function fillTable(table, columns, rows, whenEmpty) {
  const cell = (name, className, content) => make(name, {className: className ?? ""}, content);
  const filled = rows.length ? [
    make("thead", {}, make("tr", {}, ...columns.map(([title, , className]) => Object.assign(cell("th", className, title), {scope: "col"})))),
    make("tbody", {}, ...rows.map(row => make("tr", {}, ...columns.map(([, content, className]) => cell("td", className, content(row))))))]
    : [make("caption", {className: "quiet"}, whenEmpty)];
  say(table, ...filled);
}
