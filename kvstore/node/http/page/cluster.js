// The status page's header, nodes, charts, members and events, from /status.json and /history.json.
"use strict";

// The node's current status. It is null while the node sends none, or nobody is logged in.
let last = null;
let lastSeen = null;  // the newest status that the node has sent, however old
let misses = 0;
let newestRequest = 0, newestAnswered = 0;  // requests for the status are numbered, because they can overlap

function note(text) {
  const now = new Date();
  $("events").prepend(make("li", {}, make("time", {dateTime: now.toISOString()}, now.toLocaleTimeString()), text));
  while ($("events").children.length > 100) $("events").lastChild.remove();
}

async function refreshStatus() {
  const mine = ++newestRequest;
  let answer, body;
  try {
    answer = await fetchFromNode("status.json", {signal: AbortSignal.timeout(3000)});
    body = await (answer.ok ? answer.json() : answer.text());
    misses = 0;
  } catch {
    if (++misses === 2 && !needsLogin()) showSilence();
    return;
  }
  if (mine < newestAnswered) return;
  newestAnswered = mine;
  if (answer.status === 401 || needsLogin()) return;
  if (answer.status === 403) return askForLogin(body.trim());
  if (!answer.ok) return showStale(`${answer.status === 503 ? "Not ready: " : ""}${body.trim()}`, "bad", REFUSAL_ADVICE);
  // Another user must not inherit the keys, reports and events that are on the screen.
  if (lastSeen && body.user !== lastSeen.user) return location.reload();
  if (lastSeen) tellChanges(body, lastSeen);
  last = lastSeen = body;
  document.body.className = "";
  show(body);
  showUser(body);
  allow();
}

// Advice for when the node sends no status. It names a command instead of linking to the manual,
// because such a node can't serve the manual either.
const NO_ANSWER_ADVICE = 'What to do: kv-cluster manual troubleshooting "A node is dead"';
const REFUSAL_ADVICE = 'What to do: kv-cluster manual troubleshooting "Messages, and what to do"';

// Show that the page has no current status, and why. What it still shows is marked as old.
function showStale(verdict, className, advice = "") {
  last = null;
  document.body.className = lastSeen ? "stale" : "empty";
  say($("verdict"), verdict);
  $("verdict").className = className;
  say($("advice"), advice);
  for (const id of ["problems", "backup", "about"]) say($(id));
  if (lastSeen) {
    const members = lastSeen.members.map(member => ({...member, link: "", lag: null, round_trip_ms: null, slow: false, bad_disk: false}));
    showMembers({...lastSeen, members, primary: null, problems: [], isStale: true});
  }
  allow();
}

function showLoggedOut() { showStale("Log in to see this cluster.", ""); }

function isGone(member) { return !["", "up"].includes(member.link); }
function cutLinksOf(status) { return status.problems.filter(p => p.code === "LINK_CUT" && p.nodes.length === 2).map(p => p.nodes); }
// A member that others still reach is not down, although this node's link to it is gone.
function isDown(member, status) { return isGone(member) && !cutLinksOf(status).flat().includes(member.node_id); }
function faultsOf(member) { return [member.slow && "slow", member.bad_disk && "bad disk"].filter(Boolean); }

function tellChanges(status, earlier) {
  const name = s => s.primary && s.primary.node_id;
  if (name(status) !== name(earlier) || (name(status) && status.term !== earlier.term))
    note(name(status) ? `${name(status)} is the primary (term ${status.term})` : `no primary is known (term ${status.term})`);
  const added = (now, before, key) => now.filter(each => !before.some(other => key(other) === key(each)));
  const nameOf = member => member.node_id, keyOf = problem => `${problem.code} (${problem.nodes.join(", ")})`;
  for (const member of added(status.members, earlier.members, nameOf)) note(`${member.node_id} has joined`);
  for (const member of added(earlier.members, status.members, nameOf)) note(`${member.node_id} has left`);
  for (const problem of added(earlier.problems, status.problems, keyOf)) note(`${keyOf(problem)} ended`);
  for (const problem of added(status.problems, earlier.problems, keyOf)) note(`${keyOf(problem)} began`);
}

function showSilence() {
  note("this node does not answer any more");
  showStale("This node does not answer.", "bad", NO_ANSWER_ADVICE);
  const links = lastSeen?.members.filter(m => m.node_id !== lastSeen.node_id).map(m => pageOf(m, lastSeen));
  if (!links?.length) return;
  say($("about"), "To see the rest of the cluster, open ", ...links.flatMap((link, i) => i ? [" or ", link] : [link]), ".");
}

// Link to a member's status page. Its HTTP port is a guess: it is assumed to be as far from its
// client port as on this node.
function pageOf(member, status = last) {
  const port = member.port + status.http_port - status.port;
  return make("a", {href: `${location.protocol}//${member.host}:${port}/`}, member.node_id);
}

function show(status) {
  const primary = status.primary && status.primary.node_id;
  document.title = `KV Store: ${status.node_id}`;
  say($("cluster"), `cluster ${status.cluster_id}`);
  while ($("database").length < status.databases) $("database").add(new Option($("database").length));
  showBackup(status);
  showProblems(status);
  const unapplied = primary ? 0 : status.last_index - status.applied_index;
  const keys = plural(status.keys, "key") + (unapplied > 0 ? " so far, and a log that is not applied yet" : "");
  const holds = status.role === "WITNESS" ? "the witness, which has no data"
    : `${keys}, ${plural(status.clients, "client")}, ${byteSize(status.memory_bytes)} of data, last sync ${latency(status.sync_ms)}`;
  say($("about"), `This page is from ${status.node_id}: ${holds}, version ${status.version}`,
    ...primary && primary !== status.node_id ? [". To see how far each node is behind, open ", pageOf(status.primary, status)] : []);
  showMembers(status);
}

function showMembers(status) {
  $("members").replaceChildren(...status.members.map(member => make("tr", {},
    make("td", {}, member.node_id), make("td", {}, roleOf(member, status)),
    make("td", {}, member.host, make("wbr"), `:${member.port}`),
    make("td", {className: "number"}, isGone(member) ? "" : String(member.lag ?? "")),
    make("td", {className: "number"}, member.round_trip_ms === null || isGone(member) ? "" : roundTrip(member.round_trip_ms)),
    make("td", {className: isGone(member) ? "bad" : faultsOf(member).length ? "warn" : ""}, [status.isStale ? "" : member.link || "this node", ...faultsOf(member)].join(", ")),
    make("td", {}, member.version || ""))));
  drawNodes(status);
}

function showProblems({headline, problems, serving, host, port}) {
  const has = severity => problems.some(problem => problem.severity === severity);
  say($("verdict"), headline);
  $("verdict").className = !serving || has("critical") ? "bad" : has("warning") ? "warn" : "good";
  say($("advice"));
  const time = seconds => new Date(seconds * 1000).toLocaleString();
  // Without --endpoints, a command would act on whichever cluster is in the reader's directory.
  const endpoint = host.includes(":") ? `'[${host}]:${port}'` : `${host}:${port}`;
  const completed = command => /^kv-cluster (?!certs|manual)/.test(command) ? `${command} --endpoints ${endpoint}` : command;
  const code = text => text.split("`").map((part, i) => i % 2 ? make("code", {}, completed(part)) : part);
  say($("problems"), ...problems.map(problem => make("li", {className: problem.severity},
    make("b", {}, `${visible(problem.text)}.`), make("br"), ...code(problem.cure), " ", ...whatToDo(problem.section),
    make("small", {className: "quiet"}, `${problem.code}, since ${time(problem.since)}`))));
}

async function refreshCharts() {
  try {
    if (!document.hidden) drawCharts(await (await fetchFromNode("history.json", {signal: AbortSignal.timeout(5000)})).json());
  } catch { /* refreshStatus already reports a node that does not answer */ }
}

function drawCharts({samples, missing_nodes}) {
  const missing = Object.keys(missing_nodes);
  say($("charted"), missing.length ? `without ${missing.join(", ")}` : "");
  drawLines($("rates"), samples, ["reads_per_s", "writes_per_s"], rate => rate >= 1000 ? `${+(rate / 1000).toPrecision(3)}k` : String(+rate.toPrecision(3)));
  drawLines($("times"), samples, ["read_p99_ms", "write_p99_ms"], latency);
}

function showBackup(status) {
  const backup = status.backup, age = backup?.age_seconds ?? null;
  // Without a shared directory, only the node that makes the backups knows the newest.
  const maker = status.members.find(m => m.node_id === backup?.node_id && m.node_id !== status.node_id);
  if (!backup) return say($("backup"), status.role === "WITNESS" ? "" : "This node makes no scheduled backups (--backup-every).");
  say($("backup"), `Backups every ${duration(backup.every_seconds)}`, ...maker ? [", by ", pageOf(maker, status)] : [],
    ". ",
    age === null ? "This node knows of no good one." : `The last good one${maker ? " that this node knows of" : ""} is ${duration(age)} old.`);
}

function roleOf(member, status) {
  if (status.isStale) return "unknown";
  if (member.node_id === status.node_id) return status.role.toLowerCase();
  if (isDown(member, status)) return "unreachable";
  return status.primary && status.primary.node_id === member.node_id ? "primary" : member.witness ? "witness" : member.voter ? "secondary" : "learner";
}

// Shorten long node names to their beginning, their end, or a part from the middle. Use the first of
// these that keeps all names distinct.
function nodeLabels(names) {
  const KEPT = 18, isLong = name => name.length > KEPT + 2;
  const middles = Array.from(names.join(""), (_, at) => name => `…${name.slice(at, at + KEPT)}…`);
  const cuts = [name => `${name.slice(0, KEPT)}…`, name => `…${name.slice(-KEPT)}`, ...middles];
  const labelsBy = cut => names.map(name => isLong(name) ? cut(name) : name);
  const labels = labelsBy(cuts.find(cut => new Set(labelsBy(cut)).size === names.length) ?? (name => name));
  return new Map(names.map((name, i) => [name, labels[i]]));
}

function drawNodes(status) {
  const members = status.members, center = [240, 155], labels = nodeLabels(members.map(member => member.node_id));
  const place = new Map(members.map((member, i) => {
    const angle = -Math.PI / 2 + 2 * Math.PI * i / members.length;
    return [member.node_id, members.length === 1 ? center : [center[0] + 150 * Math.cos(angle), center[1] + 82 * Math.sin(angle)]];
  }));
  const from = status.primary ? status.primary.node_id : status.node_id;
  const parts = [], cutLinks = cutLinksOf(status).filter(ends => ends.every(name => place.has(name)));
  const drawLink = (ends, gone) => {
    const [[x1, y1], [x2, y2]] = ends.map(name => place.get(name));
    const line = draw("line", {x1, y1, x2, y2, class: `link${gone ? " gone" : ""}`});
    line.append(draw("title", {}, [...ends].sort().join(" and ")));
    parts.push(line);
    return {x: (x1 + x2) / 2 + 6, y: (y1 + y2) / 2};
  };
  for (const member of status.isStale ? [] : members) {
    const ends = [from, member.node_id];
    if (member.node_id === from || !place.has(from) || cutLinks.some(cut => ends.every(name => cut.includes(name)))) continue;
    // Without a primary, the lines are this node's own links.
    const gone = members.some(each => ends.includes(each.node_id) && isDown(each, status));
    const middle = drawLink(ends, gone);
    if (member.lag > 0 && !gone) parts.push(draw("text", {...middle, class: "small"}, `${member.lag} behind`));
  }
  for (const ends of cutLinks) drawLink(ends, true);
  for (const member of members) {
    const [x, y] = place.get(member.node_id), role = roleOf(member, status);
    const labelY = y < center[1] - 1 ? y - 44 : y + 40;  // put the label on the outer side, away from the links
    const group = draw("g", {class: `node ${role}${isDown(member, status) ? " gone" : ""}`});
    group.append(draw("title", {}, member.node_id), draw("circle", {cx: x, cy: y, r: 20}),
      draw("text", {x, y: labelY, "text-anchor": "middle", class: "name"}, labels.get(member.node_id)),
      draw("text", {x, y: labelY + 15, "text-anchor": "middle", class: "small"}, role));
    parts.push(group);
  }
  if (!status.isStale) parts.push(draw("text", {x: 8, y: 16, class: "small"}, `term ${status.term}`));
  $("drawing").replaceChildren(...parts);
}

function drawLines(svg, samples, names, format) {
  const top = Math.max(1, ...samples.flatMap(sample => names.map(name => sample[name] || 0)));
  const end = samples.length ? samples[samples.length - 1].unix_s : 0, begin = Math.min(end - 600, samples.length ? samples[0].unix_s : 0);
  const x = s => 52 + 420 * (s.unix_s - begin) / Math.max(1, end - begin), y = value => 100 - 88 * value / top;
  const parts = [0, top].flatMap(value => [
    draw("line", {x1: 52, x2: 472, y1: y(value), y2: y(value), stroke: "var(--line)"}),
    draw("text", {x: 46, y: y(value) + 4, "text-anchor": "end", class: "small"}, format(value))]);
  names.forEach((name, i) => {
    let path = "", pen = "M";
    for (const sample of samples) {
      if (sample[name] === null) { pen = "M"; continue; }
      path += `${pen}${x(sample).toFixed(1)} ${y(sample[name]).toFixed(1)}${pen === "M" ? "h.01" : ""}`;
      pen = "L";
    }
    parts.push(draw("path", {d: path, class: i ? "writes" : "reads"}));
  });
  const time = seconds => new Date(seconds * 1000).toLocaleTimeString([], {hour: "2-digit", minute: "2-digit"});
  if (end) parts.push(draw("text", {x: 52, y: 116, class: "small"}, time(begin)), draw("text", {x: 472, y: 116, class: "small", "text-anchor": "end"}, time(end)));
  else parts.push(draw("text", {x: 240, y: 60, class: "small", "text-anchor": "middle"}, "The first figures appear after ten seconds."));
  svg.replaceChildren(...parts);
}

poll(refreshStatus, () => document.hidden ? 5000 : 1000);
poll(refreshCharts, () => 5000);
