// The status page's dialog "What to do", which shows a section of TROUBLESHOOTING from /troubleshooting.
// It renders only the Markdown that this guide uses. All text is inserted as text, never as HTML.
"use strict";

const whatToDo = section => ["What to do: ", linkToSection(section, section)];

function linkToSection(section, ...content) {
  return make("a", {href: "#manual", onclick: event => { event.preventDefault(); openSection(section); }}, ...content);
}

async function openSection(section) {
  const text = make("div", {}, "Loading…");  // a new element, so that a late reply can't replace a later one
  $("manual-text").replaceChildren(text);
  $("manual").showModal();
  try {
    const answer = await fetchFromNode(`troubleshooting?${new URLSearchParams({section})}`, {signal: AbortSignal.timeout(5000)});
    text.replaceChildren(...renderBlocks(await answer.text()));
  } catch { say(text, `This node does not answer. Run: kv-cluster manual troubleshooting "${section}"`); }
}

function renderBlocks(markdown) {
  return markdown.replace(/^<!--.*-->\n/gm, "").split(/^```.*\n/m).flatMap((part, i) =>
    i % 2 ? make("pre", {}, part) : part.split(/\n{2,}/).map(block => block.trim()).filter(Boolean).map(renderBlock));
}

function renderBlock(block) {
  const element = name => text => make(name, {}, ...renderInline(text.trim()));
  if (block.startsWith("#")) return element("h2")(block.replace(/^#+/, ""));
  if (block.startsWith("|")) {
    const [head, , ...rows] = block.split("\n").map(line => line.split("|").slice(1, -1));
    return make("table", {}, make("tr", {}, ...head.map(element("th"))), ...rows.map(row => make("tr", {}, ...row.map(element("td")))));
  }
  const [before, ...items] = block.split(/^(?:-|\d+\.) /m);
  return before ? element("p")(block) : make(block.startsWith("-") ? "ul" : "ol", {}, ...items.map(element("li")));
}

function renderInline(text) {
  return [...text.matchAll(/`([^`]+)`|\*\*(.+?)\*\*|\*([^*]+)\*|\[([^\]]+)\]\(([^)]+)\)|.[^`*[]*/gs)].flatMap(([plain, code, bold, italic, label, target]) =>
    code ? make("code", {}, code) : bold ? make("b", {}, ...renderInline(bold)) : italic ? make("i", {}, italic)
      : label ? renderLink(renderInline(label), target) : plain);
}

// The node serves no other page of the manual, so a link to one becomes the command that shows it.
function renderLink(label, target) {
  const [page, anchor] = target.split("#");
  if (!page) return linkToSection(anchor, ...label);
  const words = [page.replace(".md", "").toLowerCase(), ...anchor ? [`"${anchor.replaceAll("-", " ")}"`] : []];
  return [...label, make("small", {className: "quiet"}, ` (kv-cluster manual ${words.join(" ")})`)];
}
