// The status page's section "Why is it slow?", from /top.json: see kvstore/health/top_report.py.
"use strict";

const PHASES = {
  queue: "until its sync begins, with the run of a script", disk: "the sync of the node that received it",
  majority: "the wait for other nodes, with the network", apply: "execution on the data",
};
const TOP_ROWS_MAX = 8, ARGUMENTS_SHOWN_MAX = 120;
const perSecond = (count, {window_s}) => (rate => rate >= 10 ? wholeNumber(Math.round(rate)) : rate.toFixed(2))(count / Math.max(1, window_s));
const writeTime = writes => Object.keys(PHASES).reduce((sum, phase) => sum + writes[`${phase}_ms`], 0);

async function refreshTop() {
  try {
    if (!document.hidden) {
      const answer = await fetchFromNode("top.json", {signal: AbortSignal.timeout(5000)});
      if (!answer.ok) return showNoTop((await answer.text()).trim());
      const report = await answer.json();
      // If the report knows of a problem first, the verdict must not go on saying "Healthy" above it.
      if (last && report.headline !== last.headline) await refreshStatus();
      showTop(report);
    }
  } catch {
    showNoTop("This node does not answer.");
  }
}

function showNoTop(reason) {
  $("top-report").hidden = $("cause").hidden = true;
  say($("top-span"), reason);
}

function showTop(report) {
  $("top-report").hidden = false;
  // A cause with a code is already shown in the list of problems.
  $("cause").hidden = !report.cause || "code" in report.cause;
  if (report.cause) say($("cause"), formatText(report.cause.text), " ", ...whatToDo(report.cause.section));
  const missing = Object.entries(report.missing_nodes).map(([name, why]) => ` ${name} ${why}, so its figures are missing.`);
  say($("top-span"), `The whole cluster, in the last ${report.window_s} s.`, ...missing);
  showPhases(report.writes);
  const optional = (value, format) => value === null ? "" : format(value);
  const ofLimit = (used, limit, format) => used === undefined ? "" : format(used) + (limit ? ` of ${format(limit)}` : "");
  const longestTrip = trips => trips.length ? roundTrip(Math.max(...trips)) : "";
  fillTable($("top-nodes"), [
    ["Node", node => make(node.is_primary ? "b" : "span", {title: node.is_primary ? "The primary" : ""}, node.node_id), "text"],
    ["Clients", node => ofLimit(node.clients, node.clients_max, wholeNumber), "number wide"],
    ["Memory", node => ofLimit(node.memory_bytes, node.memory_bytes_max, byteSize), "number wide"],
    ["Requests/s", node => perSecond(node.requests, report), "number wide"],
    ["Write", node => optional(node.writes, writes => latency(writeTime(writes))), "number"],
    ["Sync", node => optional(node.sync_ms, latency), "number"],
    ["Round trip", node => longestTrip(Object.values(node.round_trips_ms)), "number"],
    ["CPU", node => optional(node.cpu_percent, percent => `${percent}%`), "number"],
  ], report.nodes, "");
  showLists(report);
}

function showPhases(writes) {
  $("phase-bar").hidden = $("phase-legend").hidden = !writes;
  say($("write-time"), writes ? `A write takes ${latency(writeTime(writes))} on average` : "No write was measured");
  if (!writes) return;
  const phases = Object.keys(PHASES).map(name => [name, writes[`${name}_ms`]]);
  $("phase-bar").replaceChildren(...phases.map(([name, ms]) => {
    const part = make("span", {className: name});
    part.style.flexGrow = 100 * ms / (writeTime(writes) || 1);
    return part;
  }));
  say($("phase-legend"), ...phases.map(([name, ms]) =>
    make("li", {className: name}, make("b", {}, `${name} ${latency(ms)}`), make("span", {className: "quiet"}, PHASES[name]))));
}

function showLists(report) {
  const fill = (id, columns, rows, permission, whenEmpty) =>
    fillTable($(id), columns, (rows ?? []).slice(0, TOP_ROWS_MAX), rows ? whenEmpty : `Hidden: you may not run ${permission}.`);
  const commandColumns = [
    ["Command", row => row.name, "text"], ["Calls/s", row => perSecond(row.calls, report), "number"],
    ["ms/s", row => perSecond(row.time_ms, report), "number"]];
  const shares = [["Requests/s", row => `~${perSecond(row.requests, report)}`, "number"], ["Share", row => `${row.percent}%`, "number"]];
  fill("top-by-time", commandColumns, report.commands, "INFO", "No commands.");
  fill("top-by-count", commandColumns, report.commands && [...report.commands].sort((a, b) => b.calls - a.calls), "INFO", "No commands.");
  fill("top-errors", [["Error", row => row.code, "text"], ["Per second", row => perSecond(row.count, report), "number"]],
    report.errors, "INFO", "No errors.");
  fill("top-connections", [["Client", row => visible(`${row.host} ${row.name}`), "text"], ["User", row => visible(row.user), "text"],
    ["Connections", row => wholeNumber(row.connections), "number"]], report.connections, "CLIENT LIST", "No connections.");
  fill("top-slow", [
    ["Command", row => shorten(row.args.map(formatKey).join(" "), ARGUMENTS_SHOWN_MAX), "text"],
    ["Took", row => latency(row.duration_ms), "number"],
    ["When", row => `${duration(row.age_s)} ago`, "number"],
    ["Client", row => visible(row.client), "text wide"],
  ], report.slow_log, "SLOWLOG GET", "No command was slow.");
  fill("top-keys", [["Key", row => formatListedKey(row.key), "text"], ["DB", row => String(row.database), "number"], ...shares],
    report.hot_keys, "", "No key stands out.");
  fill("top-clients", [
    ["Client", row => make("span", {}, visible(row.name || row.host), make("small", {className: "quiet"}, [visible(row.user), `mainly ${row.busiest_address}`].filter(Boolean).join(", "))), "text"],
    ...shares], report.clients, "CLIENT LIST", "No requests.");
  fill("top-blocked", [
    ["Blocked in", row => row.key === null ? row.command : `${row.command} ${formatListedKey(row.key)}`, "text"],
    ["DB", row => String(row.database), "number"],
    ["Clients", row => wholeNumber(row.clients), "number"],
    ["Longest wait", row => duration(row.longest_s), "number"],
  ], report.blocked, "CLIENT LIST", "No client is blocked.");
}

poll(refreshTop, () => 2000);
