// The status page's key editor, on /command.
//
// Rule 1: all that the editor shows and does follows from `opened`. A request changes only the
// object that it was made for, so a late reply can't affect a key that was opened since.
// Rule 2: one write runs at a time. If its outcome is unknown, the page says so, and reads the key
// until it sees the write's effect. A read can't prove that a write failed, since it may commit later.
// No other write begins meanwhile, because its "Not saved" would seem to answer for both.
"use strict";

const SHOWN_BYTES_MAX = 200000;
const CHECKING_MS_MAX = 30000, CHECK_INTERVAL_MS = 1000;

// The key in the editor. While a new key is typed, the object is empty.
//   database, key   where the key was opened or saved
//   isStored        whether it was found there
//   text, lineEnd   a string's stored value, and the line ending with which it is saved
//   pages           a collection's ElementPages
//   isFixed         whether the value can't be edited here
//   facts           what the page says about the key
let opened = {facts: "Choose a key that you have found, or type a new one."};
// The latest Save or Delete, as {target, database, key, outcome, isPending}.
// target is the `opened` of that time. A write is pending while it runs or is being checked.
let write = null;

const countBytes = text => new TextEncoder().encode(text.replace(BYTES, "?")).length;
const typedText = () => $("value").value.replaceAll("\n", opened.lineEnd ?? "\n");
// In any other database than its own, the open key is a draft of a new key.
const isElsewhere = () => opened.database !== undefined && opened.database !== $("database").value;
const isStoredHere = () => Boolean(opened.isStored) && !isElsewhere();

function allow() {  // shows the editor's state, and enables only the controls that can be used now
  const takesWrites = last?.role === "PRIMARY", isPending = Boolean(write?.isPending);
  $("value").readOnly = !takesWrites || Boolean(opened.isFixed);
  $("save").disabled = $("value").readOnly || isPending;
  $("delete").disabled = !takesWrites || !isStoredHere() || isPending;
  $("text").hidden = Boolean(opened.pages);
  $("collection").hidden = !opened.pages;
  say($("facts"), isElsewhere() ? `This draft is from database ${opened.database}. Save creates a new key in database ${$("database").value}.` : opened.facts ?? "");
  const isAboutAnother = write && (write.target !== opened || write.database !== $("database").value);
  say($("outcome"), isAboutAnother ? `${formatKey(write.key)} in database ${write.database}: ` : "", write?.outcome ?? "");
  say($("elsewhere"), ...takesWrites || isPending || !last ? [] : last.primary ? ["To change keys, open the page of the primary: ", pageOf(last.primary)] : ["Keys can't be changed while there is no primary."]);
}

function setOpened(state) {
  opened = state;
  if (!write?.isPending) write = null;
  markOpenKey();
  allow();
}

function closeKey() {
  $("key").value = $("value").value = "";
  setOpened({});
}

// ---- Reading ----

async function openKey(database, key) {
  const target = {database, key, isFixed: true, facts: "Loading…"};
  $("key").value = formatKey(key);
  $("value").value = "";
  setOpened(target);
  $("key").scrollIntoView({block: "nearest"});
  const {shown = "", ...found} = await readKey(database, key).catch(error => ({facts: `This key can't be read: ${reasonOf(error)}`}));
  if (opened !== target) return;
  Object.assign(target, found);
  $("value").value = shown;
  if (target.pages) showElements(target.pages);
  allow();
}

async function readKey(database, key) {
  const run = (command, ...words) => runCommand(database, command, key, ...words);
  const type = await run("TYPE");
  const found = await (type in COLLECTIONS ? readCollection(run, type) : readString(run));
  const secondsLeft = await run("TTL");
  if (type === "none" || secondsLeft === -2) return {isFixed: false, facts: "This key no longer exists."};
  const expiry = secondsLeft < 0 ? "" : `It expires in ${duration(secondsLeft)}${found.isFixed ? "" : ", even if you change it"}.`;
  return {...found, isStored: true, facts: `${found.facts} ${expiry}`.trim()};
}

async function readCollection(run, type) {
  const pages = new ElementPages(run, type);
  const [size] = await Promise.all([run(COLLECTIONS[type].count), pages.turnTo(0)]);
  return {pages, isFixed: true, facts: `A ${type === "zset" ? "sorted set" : type} of ${plural(size, "element")}. It can't be changed here.`};
}

async function readString(run) {
  const [text, size] = await Promise.all([run("GETRANGE", 0, SHOWN_BYTES_MAX - 1), run("STRLEN")]);
  // A text area turns each CR LF into LF. That can be undone only if all lines end alike.
  const lineEnd = text.includes("\r\n") && !/(?<!\r)\n/.test(text) ? "\r\n" : "\n";
  const lines = text.replaceAll(lineEnd, "\n"), shown = formatText(lines);
  const obstacle = size > SHOWN_BYTES_MAX ? `This is only the beginning of ${byteSize(size)}`
    : !text.isWellFormed() ? "This value is binary"
    : shown !== lines ? "This value has control characters, which are shown as escapes" : "";
  const facts = obstacle ? `${obstacle}, so it can't be changed here.` : lineEnd === "\n" ? "" : "Its lines end with CR LF, and are saved that way.";
  return {text, lineEnd, shown, facts, isFixed: Boolean(obstacle)};
}

// ---- Writing ----

// Runs a write on the key in the editor. send(run, write) returns the outcome as a sentence.
// After an unknown outcome, check(run, write) returns one if the write's effect is visible.
async function runWrite({progress, participle, send, check}) {
  const database = $("database").value, key = opened.key ?? $("key").value;
  const mine = write = {target: opened, database, key, outcome: progress, isPending: true};
  const run = (command, ...words) => runCommand(database, command, key, ...words);
  const report = fields => { Object.assign(mine, fields); allow(); };
  allow();
  let outcome;
  try {
    outcome = await send(run, mine);
  } catch (error) {
    if (error instanceof Refusal) return report({outcome: `Not ${participle}: ${reasonOf(error)}`, isPending: false});
    const unknown = `It is unknown whether the key was ${participle}: ${reasonOf(error)}`;
    report({outcome: `${unknown} Checking…`});
    for (const until = performance.now() + CHECKING_MS_MAX; performance.now() < until;) {
      outcome = await check(run, mine).catch(() => null);
      if (outcome) break;
      await new Promise(resume => setTimeout(resume, CHECK_INTERVAL_MS));
    }
    outcome ||= `${unknown} The page has not seen the change since. Open the key again to check.`;
  }
  report({outcome, isPending: false});
  searchAgain();
}

function saveKey() {
  const text = typedText(), isNew = !isStoredHere(), oldText = opened.text;
  function markSaved({target, database, key}) {
    Object.assign(target, {database, key, text, isStored: true}, isNew && {facts: ""});
    // A name is typed without escapes, so as typed it may look like the quoted name of another key.
    if (opened === target) $("key").value = formatKey(key);
  }
  async function check(run, mine) {
    if (await run("GET") !== text) return null;
    markSaved(mine);
    return "Saved: the key has this value now.";
  }
  async function send(run, mine) {
    if (!isNew && text === oldText) return "Nothing was changed.";
    // IFEQ and NX keep this from overwriting what someone else has written meanwhile.
    if (await run("SET", text, ...isNew ? ["NX"] : ["IFEQ", oldText, "KEEPTTL"])) {
      markSaved(mine);
      return "Saved.";
    }
    // The condition may have failed on this very write: a browser resends it if a connection breaks.
    const saved = await check(run, mine).catch(error => { if (!(error instanceof Refusal)) throw error; });
    if (saved) return saved;
    if (isNew) throw new Refusal("this key already exists. Search for it to change it");
    if (await run("TYPE") !== "none") throw new Refusal("the value has changed since you opened the key. Open it again to see the new value");
    Object.assign(mine.target, {isStored: false, facts: ""});
    throw new Refusal("this key no longer exists. Save again to create it");
  }
  runWrite({progress: "Saving…", participle: "saved", send, check});
}

function deleteKey() {
  function markDeleted(mine, outcome) {
    if (opened === mine.target) {
      closeKey();
      mine.target = opened;
    }
    return outcome;
  }
  runWrite({
    progress: "Deleting…", participle: "deleted",
    send: async (run, mine) => markDeleted(mine, await run("DEL") ? "Deleted." : "The key was already gone."),
    check: async (run, mine) => await run("TYPE") === "none" && markDeleted(mine, "The key is gone now."),
  });
}

$("editor").addEventListener("submit", event => {
  event.preventDefault();
  if (!$("save").disabled) saveKey();
});
$("delete").addEventListener("click", () => {
  if (confirm(`Delete ${formatKey(opened.key)}?`)) deleteKey();
});
$("key").addEventListener("input", () => {
  if (opened.isFixed) $("value").value = "";
  setOpened({lineEnd: opened.isFixed ? undefined : opened.lineEnd});
});
$("database").addEventListener("change", () => {
  const isDraft = opened.key === undefined || (!opened.isFixed && typedText() !== (opened.text ?? ""));
  if (isDraft) allow();
  else closeKey();
});
