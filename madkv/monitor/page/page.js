"use strict";
// Polls this node for the cluster status once a second. The response is untrusted:
// it reaches the page as textContent and attribute values, never as markup.

const PERIOD_MS = 1000, TIMEOUT_MS = 6000, WINDOW_S = 600, GAP_S = 20;
const HIDDEN_PERIOD_MS = 10000; // A tab in the background still shows its title.
// Behind a proxy the page addresses that other nodes advertise may be unreachable.
const HAS_LINKS = location.protocol === "http:" && location.pathname === "/";
const byId = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const known = (value) => value !== null && value !== undefined;

/** Replace only the part of the text that differs, so that a selection in it stays. */
function setText(element, text) {
  const old = element.textContent;
  if (old === text) return;
  const shorter = Math.min(old.length, text.length);
  let head = 0, tail = 0;
  while (head < shorter && old[head] === text[head]) head += 1;
  while (head + tail < shorter && old.at(-1 - tail) === text.at(-1 - tail)) tail += 1;
  if (head + tail === 0) element.textContent = text;
  else element.firstChild.replaceData(head, old.length - head - tail, text.slice(head, text.length - tail));
}

function setAttribute(element, name, value) {
  if (element.getAttribute(name) !== value) element.setAttribute(name, value);
}

/** Render one child of `parent` per item, in order, reusing children by key. */
function sync(parent, items, keyOf, template, update) {
  const keys = items.map((item) => String(keyOf(item)));
  const former = Map.groupBy(parent.children, (each) => each.dataset.key);
  const elements = keys.map((key) => former.get(key)?.shift() ?? byId(template).content.firstElementChild.cloneNode(true));
  // Remove the others first. Otherwise those below them would have to move, and lose their selection.
  for (const unused of [...former.values()].flat()) unused.remove();
  elements.forEach((element, at) => {
    setAttribute(element, "data-key", keys[at]);
    if (parent.children[at] !== element) parent.insertBefore(element, parent.children[at] || null);
    const parts = {};
    for (const part of element.querySelectorAll("[data-is]")) parts[part.dataset.is] ||= part;
    update(element, parts, items[at]);
  });
}

function count(value) {
  return known(value) ? number.format(value) : "–";
}

/** Show an abbreviated count, with the exact value in the tooltip. */
function setCount(element, value) {
  const text = !known(value) || value < 1e5 ? count(value) : value < 1e6 ? `${Math.floor(value / 1e3)} k` : `${(value / 1e6).toFixed(1)} M`;
  setText(element, text);
  setAttribute(element, "title", known(value) ? count(value) : "");
}

function rate(value) {
  if (!known(value)) return "–";
  return value > 0 && value < 10 ? value.toFixed(1) : number.format(value);
}

function bytes(value) {
  if (!known(value)) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) { value /= 1024; at += 1; }
  return `${at && value < 100 ? value.toFixed(1) : Math.round(value)} ${units[at]}`;
}

function span(seconds) {
  if (!known(seconds)) return "–";
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}

function times(found) {
  if (!known(found)) return "";
  const [p50, p99] = found.map((each) => (each < 10 ? each.toFixed(1) : String(Math.round(each))));
  return `p50 ${p50} ms · p99 ${p99} ms`;
}

function showNode(row, parts, node) {
  setText(parts.node, node.node);
  if (HAS_LINKS && !node.here && /^http:\/\//.test(node.page)) setAttribute(parts.node, "href", node.page);
  else parts.node.removeAttribute("href");
  parts.here.hidden = !node.here;
  const role = node.answers ? node.role || "unknown" : "no answer";
  setText(parts.role, role);
  const styles = { leader: "leader", follower: "", "no answer": "gone" };
  setAttribute(parts.role, "class", `role ${role in styles ? styles[role] : "unsettled"}`.trim());
  setAttribute(row, "class", node.answers ? "" : "gone");
  setCount(parts.lag, node.lag);
  setAttribute(parts.lag, "class", node.lag > 1000 ? "n behind" : "n");
  setCount(parts.applied, node.applied);
  setText(parts.log, bytes(node.log_bytes));
  setAttribute(parts.log, "title", `${count(node.log_entries)} entries`);
  setText(parts.data, bytes(node.data_bytes));
  setCount(parts.clients, node.connections);
  setText(parts.up, span(node.uptime));
}

/** Draw one series. `points` are [seconds into the window, requests per second]. */
function drawLine(parts, name, points, peak) {
  let line = "", area = "", last = null;
  for (const [seconds, value] of points) {
    const x = ((seconds / WINDOW_S) * 120).toFixed(2), place = `${x} ${(38 - (value / peak) * 34).toFixed(2)}`;
    const isNew = last === null || seconds - last.seconds > GAP_S;  // gap in the data
    if (isNew && last !== null) area += `L${last.x} 40`;
    line += `${isNew ? "M" : "L"}${place}`;
    area += isNew ? `M${x} 40L${place}` : `L${place}`;
    last = { seconds, x };
  }
  setAttribute(parts[`${name}-line`], "d", line);
  if (name === "reads") setAttribute(parts["reads-area"], "d", last === null ? "" : `${area}L${last.x} 40`);
}

function showGroup(view, card, parts, group) {
  const isManagers = group.group === "m";
  setText(parts.title, isManagers ? "Managers" : `Partition ${group.group.slice(1)}`);
  setText(parts.group, group.group);
  setText(parts.leads, group.leader ? `${group.leader} leads` : group.slow ? "leader not known" : "no leader");
  setText(parts.term, known(group.term) ? `term ${count(group.term)}` : "");
  const [all, short] = [group.owns, group.owns_in_short].map((text) => text.replace(`${group.group} `, ""));
  parts.owns.hidden = all !== short;
  parts.ranges.hidden = all === short;
  setText(parts.owns, all);
  setText(parts.count, short);
  setText(parts.all, all);
  parts.pairs.hidden = isManagers || !known(group.pairs);
  setText(parts.pairs, `${count(group.pairs)} ${group.pairs === 1 ? "pair" : "pairs"}, ${bytes(group.pair_bytes)}`);
  card.classList.toggle("headless", !group.leader);
  parts.load.hidden = isManagers;
  if (!isManagers) {
    setText(parts.reads, rate(group.reads_per_second));
    setText(parts.writes, rate(group.writes_per_second));
    setText(parts["reads-ms"], times(group.reads_ms));
    setText(parts["writes-ms"], times(group.writes_ms));
    const lines = { reads: [], writes: [] };
    let peak = 0;
    const now = { at: view.at, rates: { [group.group]: [group.reads_per_second, group.writes_per_second] } };
    for (const { at, rates } of known(group.reads_per_second) ? [...view.history, now] : view.history) {
      const x = WINDOW_S - (view.at - at) / 1000;
      const [reads, writes] = rates[group.group] || [];
      if (x < 0 || !known(reads)) continue;
      lines.reads.push([x, reads]);
      lines.writes.push([x, writes]);
      peak = Math.max(peak, reads, writes);
    }
    for (const name of ["reads", "writes"]) drawLine(parts, name, lines[name], peak || 1);
    const withoutPeak = lines.reads.length ? "idle" : "no data yet";
    setText(parts.peak, peak ? `peak ${rate(peak)}/s` : withoutPeak);
  }
  sync(parts.nodes, group.nodes, (node) => node.node, "node", showNode);
}

const EVENTS = {
  leader: [(e) => `${e.node} leads in term ${count(e.term)}`, "good"],
  "no leader": [() => "no leader", "bad"],
  lost: [(e) => `${e.node} stopped responding`, "bad"],
  back: [(e) => `${e.node} is responding again`, "good"],
  "snapshot begun": [(e) => `${e.by} started sending ${e.node} a snapshot`, ""],
  "snapshot sent": [(e) => `${e.by} sent ${e.node} a snapshot`, "good"],
  "snapshot given up": [(e) => `${e.by} gave up sending ${e.node} a snapshot`, "bad"],
  "snapshot installed": [(e) => `${e.node} installed a snapshot`, ""],
};

function showEvent(view, row, parts, event) {
  const [textOf, tone] = EVENTS[event.what] || [() => String(event.what), ""];
  const ago = Math.max(0, (view.at - event.at) / 1000);
  setText(parts.time, ago < 1.5 ? "just now" : `${span(ago)} ago`);
  setAttribute(parts.time, "datetime", new Date(event.at).toISOString());
  setAttribute(parts.time, "title", new Date(event.at).toLocaleString());
  setText(parts.group, event.group);
  setText(parts.text, textOf(event));
  setAttribute(parts.text, "class", tone);
}

function showLines(list, lines) {
  list.hidden = lines.length === 0;
  // A line stays the same line while its figures change. The digits in a name, such as s0.1, are no figure.
  const keyOf = (line) => line.replace(/(?<=[ (])\d[\d,.]*(?=[ %])/g, "#");
  sync(list, lines, keyOf, "line", (item, parts, line) => setText(item, line));
}

function showMachine(view, item, parts, machine) {
  const zone = view.zones.find((each) => each.machines.includes(machine.number));
  setText(parts.address, zone ? `${machine.address} in ${zone.zone}` : machine.address);
  setText(parts.state, !machine.answers ? "no answer" : machine.votes ? "voter" : "standby");
  setAttribute(parts.state, "class", machine.answers ? "role" : "role gone");
  setAttribute(item, "class", machine.answers ? "" : "gone");
  setText(parts.nodes, machine.nodes.join(" "));
  parts.here.hidden = !machine.nodes.includes(view.here);
}

function showMachines(view) {
  byId("store").hidden = view.machines.length === 0;
  sync(byId("machines"), view.machines, (machine) => machine.number, "machine", (item, parts, machine) => showMachine(view, item, parts, machine));
  const survives = view.survives ? `survives the loss of ${counted(view.survives, "machine")}` : "survives no loss of a machine";
  const orZone = view.survives_zone ? ", or of any one zone" : "";
  setText(byId("survives"), known(view.survives) ? survives + orZone : "no majority is reachable");
}

function counted(howMany, noun) {
  return `${howMany} ${noun}${howMany === 1 ? "" : "s"}`;
}

/** Summarise the cluster's health. */
function summary(view) {
  const down = view.machines.filter((machine) => !machine.answers).length;
  if (down) return `${counted(down, "machine")} unreachable`;
  const silent = view.groups.flatMap((group) => group.nodes).filter((node) => !node.answers).length;
  if (silent) return `${counted(silent, "node")} unreachable`;
  return view.well ? "healthy" : "unhealthy";
}

function show(view) {
  setText(byId("cluster"), view.cluster ? `cluster ${view.cluster}` : "");
  setText(byId("here"), `as seen by ${view.here}`);
  const health = byId("health");
  setText(health, summary(view));
  setAttribute(health, "class", `health ${view.well ? "well" : "unwell"}`);
  document.title = `${view.well ? "" : `! ${summary(view)} · `}MadKV ${view.here}`;
  showLines(byId("ailments"), view.ailments);
  showLines(byId("warnings"), view.warnings);
  showLines(byId("spread"), [...view.spread, ...(view.transfers ?? [])]);
  showMachines(view);
  sync(byId("groups"), view.groups, (group) => group.group, "group", (card, parts, group) => showGroup(view, card, parts, group));
  byId("no-events").hidden = view.events.length > 0;
  const keyOf = (event) => [event.what, event.group, event.node, event.by, event.term, Math.round(event.at / 2000)].join("|");
  const unique = [...new Map(view.events.map((event) => [keyOf(event), event])).values()];
  sync(byId("events"), unique, keyOf, "event", (row, parts, event) => showEvent(view, row, parts, event));
}

let lastView = null, lastSeen = null, timer = null, isPolling = false;

async function poll() {
  if (isPolling) return;
  isPolling = true;
  const started = performance.now();
  const live = byId("live"), gone = byId("gone");
  try {
    const response = await fetch("cluster.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`status ${response.status}`);
    lastView = await response.json();
    show(lastView);
    lastSeen = new Date();
    setText(live, "live");
    setAttribute(live, "class", "live on");
    gone.hidden = true;
  } catch (error) {
    setText(live, "no answer");
    setAttribute(live, "class", "live");
    setText(byId("health"), "not known");
    setAttribute(byId("health"), "class", "health");
    const since = lastSeen ? `; showing the cluster as of ${lastSeen.toLocaleTimeString()}` : "";
    setText(gone, `This node does not answer${since}. The page of any other node shows the same cluster.`);
    gone.hidden = false;
    document.title = `? no answer · MadKV ${lastView?.here ?? ""}`;
  }
  for (const id of ["ailments", "warnings", "spread", "store", "all"]) byId(id).classList.toggle("stale", !gone.hidden);
  isPolling = false;
  clearTimeout(timer);
  const periodMs = document.hidden ? HIDDEN_PERIOD_MS : PERIOD_MS;
  timer = setTimeout(poll, Math.max(100, periodMs - (performance.now() - started)));
}

document.addEventListener("visibilitychange", () => { if (!document.hidden) poll(); });
poll();
