// The status page's section "What fills the memory?", from /memory.
"use strict";

{  // a block, because all scripts of the page share one scope
const SILENCE_MS_MAX = 10000;  // a scan sends a line for every few hundred keys
const percent = (part, whole) => `${(100 * part / Math.max(whole, 1)).toFixed(1)}%`;

// The page's own errors are plain ones. The others come from the network, or from a timeout.
const explainFailure = error => error.name === "Error" ? error.message : "this node does not answer.";

async function fetchMemory(query, signal) {
  const answer = await fetchFromNode(`memory${query}`, {signal});
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer;
}

// ---- Memory use, compared with the limit ----

function showOverview(memory) {
  const {used_bytes: used, limit_bytes: limit, hits, misses, uncounted_nodes: uncounted} = memory;
  say($("memory-use"), `${memory.node_id} uses ${byteSize(used)}` + (limit
    ? ` of its limit of ${byteSize(limit)} (${percent(used, limit)}).`
    : `. It has no --max-memory; its machine has ${byteSize(memory.machine_bytes)}.`));
  const share = used / (limit ?? memory.machine_bytes);
  const isCache = limit && memory.policy.startsWith("allkeys");  // a full cache is normal
  Object.assign($("memory-meter"), {value: share, high: isCache ? 1 : 0.8});
  say($("memory-facts"), `The data takes ${byteSize(memory.data_bytes)}${limit ? ", and the rest is reserved for the process and its buffers" : ""}. `
    + `The process holds ${byteSize(memory.resident_bytes)} now. `
    + `Policy: ${memory.policy}. Evicted keys: ${wholeNumber(memory.evicted_keys)}. `
    + `Hit rate: ${hits + misses ? `${percent(hits, hits + misses)} of ${wholeNumber(hits + misses)} lookups` : "no lookups yet"}.`
    + (uncounted.length ? ` Not counted, as down or too old: ${uncounted.join(", ")}.` : ""));
}

async function refreshOverview() {
  try {
    showOverview(await (await fetchMemory("", AbortSignal.timeout(3000))).json());
    $("memory-known").hidden = false;
  } catch (error) {
    say($("memory-use"), `The memory is not known: ${explainFailure(error)}`);
    $("memory-known").hidden = true;
  }
}

// ---- The report ----

function showReport(report) {
  const {total, unreadable} = report;
  const coverage = report.is_sample
    ? `Estimated from a sample: ${wholeNumber(report.examined_keys)} of ${wholeNumber(total.keys)} keys, with every value of ${byteSize(report.all_examined_from_bytes)} or more.`
    : `Every key was examined: ${wholeNumber(total.keys)} of ${wholeNumber(total.keys)}.`;
  say($("memory-outcome"), `${new Date().toLocaleTimeString()}: `, !total.keys ? "There are no keys."
    : `${coverage} Without a TTL: ${percent(total.bytes_without_ttl, total.bytes)} of the memory, ${percent(total.keys_without_ttl, total.keys)} of the keys.`);
  const size = [["Memory", row => byteSize(row.bytes), "number"], ["Share", row => percent(row.bytes, total.bytes), "number"]];
  const usage = [["Keys", row => wholeNumber(row.keys), "number"], ...size, ["No TTL", row => percent(row.bytes_without_ttl, row.bytes), "number"]];
  const aside = text => make("span", {className: "quiet"}, text);
  const prefixOf = ({prefix, depth}) => {
    if (!prefix) return aside(prefix === "" ? "other keys" : "keys that you may not read");
    const label = make("div", {}, depth ? aside("of which ") : "", `${formatKey(prefix)}*`);
    label.style.paddingLeft = `${Math.min(depth, 4) * .75}em`;
    return label;
  };
  fillTable($("memory-prefixes"), [["Prefix", prefixOf, "text"], ...usage], [...report.prefixes, ...unreadable.keys ? [unreadable] : []], "");
  fillTable($("memory-largest"), [["Largest keys", row => formatListedKey(row.key), "text"], ["DB", row => String(row.database), "number"], ["Type", row => row.type],
    ["Length", row => row.length == null ? "" : wholeNumber(row.length), "number"], ...size, ["TTL", row => row.has_ttl ? "yes" : "no"]], report.largest_keys, "You may read none of these keys.");
  fillTable($("memory-types"), [["Type", row => row.type], ...usage], report.types, "");
  fillTable($("memory-databases"), [["Database", row => String(row.database)], ...usage], report.databases, "");
  $("memory-report").hidden = !total.keys;
}

async function* jsonLines(answer) {
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", chunk; !(chunk = await reader.read()).done;) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop();
    yield* lines.map(line => JSON.parse(line));
  }
}

async function receiveReport(scan, signal, onLine) {
  for await (const {progress, report, error} of jsonLines(await fetchMemory(`?scan=${scan}`, signal))) {
    signal.throwIfAborted();
    onLine();
    if (report) return report;
    if (error) throw new Error(error);
    const [examined, planned] = progress;
    Object.assign($("memory-progress"), {max: planned || 1, value: examined});
    say($("memory-count"), `${wholeNumber(examined)} of ${wholeNumber(planned)} keys`);
  }
  throw new Error("the node has closed the connection.");
}

function showRunning(isRunning) {
  $("memory-sample").disabled = $("memory-all").disabled = isRunning;
  $("memory-running").hidden = !isRunning;
  $("memory-progress").removeAttribute("value");
  say($("memory-count"), "");
}

async function analyze(scan) {
  const request = new AbortController();
  let timer;
  const restartTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(() => request.abort(new DOMException("", "TimeoutError")), SILENCE_MS_MAX);
  };
  $("memory-stop").onclick = () => request.abort();
  $("memory-report").hidden = true;
  say($("memory-outcome"), "");
  showRunning(true);
  restartTimer();
  try {
    showReport(await receiveReport(scan, request.signal, restartTimer));
  } catch (error) {
    say($("memory-outcome"), request.signal.reason?.name === "AbortError" ? "Stopped." : `No report: ${explainFailure(error)}`);
  }
  clearTimeout(timer);
  showRunning(false);
}

$("memory-sample").addEventListener("click", () => analyze("sample"));
$("memory-all").addEventListener("click", () => analyze("all"));
poll(refreshOverview, () => document.hidden ? 30000 : 3000);
}
