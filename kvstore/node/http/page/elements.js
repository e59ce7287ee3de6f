// The elements of the collection that the key editor has open, a page at a time.
"use strict";

const PAGE_ELEMENTS = 100;
// A longer element is cut. On request, as much of it is shown as of a string.
const ELEMENT_CHARS_MAX = 500;

const pairs = flat => flat.flatMap((word, i) => i % 2 ? [] : [[word, flat[i + 1]]]);
const scanWith = (command, toRows) => async (run, cursor = "0") => {
  const [next, found] = await run(command, cursor, "COUNT", PAGE_ELEMENTS);
  return [toRows(found), next === "0" ? null : next];
};
const rangeWith = (command, toRows, ...options) => async (run, start = 0) => {
  const rows = toRows(await run(command, start, start + PAGE_ELEMENTS - 1, ...options), start);
  return [rows, rows.length < PAGE_ELEMENTS ? null : start + PAGE_ELEMENTS];
};
async function readEntries(run, end = "+") {
  const entries = await run("XREVRANGE", end, "-", "COUNT", PAGE_ELEMENTS);
  const rows = entries.map(([id, fields]) => [new Date(parseInt(id)).toLocaleString(), id, pairs(fields).map(pair => pair.join(": ")).join("\n")]);
  return [rows, rows.length < PAGE_ELEMENTS ? null : `(${entries.at(-1)[0]}`];
}

// read(run, position) returns some rows and the next position, which is null at the end.
// The columns have fixed widths, so that one long value can't squeeze the others.
const COLLECTIONS = {
  hash: {count: "HLEN", widths: {Field: "35%", Value: "65%"}, read: scanWith("HSCAN", pairs)},
  list: {count: "LLEN", widths: {Index: "20%", Element: "80%"}, read: rangeWith("LRANGE", (found, start) => found.map((element, i) => [String(start + i), element]))},
  set: {count: "SCARD", widths: {Member: "100%"}, read: scanWith("SSCAN", found => found.map(member => [member]))},
  zset: {count: "ZCARD", widths: {Member: "65%", Score: "35%"}, read: rangeWith("ZRANGE", pairs, "WITHSCORES")},
  stream: {count: "XLEN", widths: {Time: "30%", Id: "30%", Fields: "40%"}, read: readEntries},
};

// Reads a collection forward, and keeps the rows, because a scan's cursor can't go back.
class ElementPages {
  #run; #read; #position; #rows = [];
  start = 0;  // the index of the current page's first row
  isTurning = false;

  constructor(run, type) {
    this.#run = run;
    this.#read = COLLECTIONS[type].read;
    this.widths = COLLECTIONS[type].widths;
  }

  get rows() { return this.#rows.slice(this.start, this.start + PAGE_ELEMENTS); }
  get hasNext() { return this.#rows.length > this.start + PAGE_ELEMENTS; }

  async turnTo(start) {
    // Read beyond the page, to learn whether another follows.
    while (this.#position !== null && this.#rows.length <= start + PAGE_ELEMENTS) {
      const [rows, next] = await this.#read(this.#run, this.#position);
      this.#rows = this.#rows.concat(rows);
      this.#position = next;
    }
    this.start = start;
  }
}

function fillElementCell(cell, text, length) {
  cell.replaceChildren(formatText(cutText(text, length).replaceAll("\r\n", "\n")));
  if (text.length <= length) return cell;
  const showMore = () => fillElementCell(cell, text, SHOWN_BYTES_MAX);
  cell.append("…", make("small", {className: "quiet"}, `This is only the beginning of ${byteSize(countBytes(text))}. `,
    length < SHOWN_BYTES_MAX ? make("button", {type: "button", onclick: showMore}, "Show more") : ""));
  return cell;
}

function showElements(pages) {
  const {rows, start, widths, hasNext} = pages;
  $("elements").firstChild.replaceChildren(
    make("thead", {}, make("tr", {}, ...Object.entries(widths).map(([name, width]) => make("th", {scope: "col", style: `width: ${width}`}, name)))),
    make("tbody", {}, ...rows.map(row => make("tr", {}, ...row.map(text => fillElementCell(make("td"), text, ELEMENT_CHARS_MAX))))));
  $("elements").scrollTop = 0;
  $("pages").hidden = !start && !hasNext;
  $("previous").disabled = !start;
  $("next").disabled = !hasNext;
  say($("page"), `${wholeNumber(start + 1)} to ${wholeNumber(start + rows.length)}`);
}

async function turnPage(step) {
  const {pages} = opened;
  if (pages.isTurning) return;
  pages.isTurning = true;
  say($("page"), "Loading…");
  try {
    await pages.turnTo(pages.start + step * PAGE_ELEMENTS);
    if (pages === opened.pages) showElements(pages);
  } catch (error) {
    if (pages === opened.pages) say($("page"), `The page can't be read: ${reasonOf(error)}`);
  }
  pages.isTurning = false;
}

$("previous").addEventListener("click", () => turnPage(-1));
$("next").addEventListener("click", () => turnPage(1));
