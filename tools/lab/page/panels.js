"use strict";

// Renders a state from the server into the panels around the ring: guide, selection, logs, clients and events.

const element = (id) => document.getElementById(id);
const formatTime = (ms) => (ms / 1000).toFixed(3);

// Replace the lines of a list, unless they are unchanged: that would disturb scrolling and text selection.
function renderList(id, lines, placeholder) {
  const list = element(id);
  const items = lines.length ? lines : [make("li", "placeholder", placeholder)];
  if (items.length === list.children.length && items.every((item, at) => item.isEqualNode(list.children[at]))) return;
  list.replaceChildren(...items);
  list.scrollTop = 0;
}

// The newest request and the newest event come first, so they are visible without scrolling.
function renderLists({ reasons, calls, events }) {
  const line = (text) => make("li", "", text);
  renderList("reasons", reasons.map(line), "Nothing is blocked.");
  renderList("calls", calls.map(line).reverse(), "No client requests yet.");
  const lines = events.map(([at, text, isMilestone]) => {
    const item = make("li", isMilestone ? "milestone" : "", make("time", "", formatTime(at)), make("span", "", text));
    item.dataset.at = at;
    return item;
  });
  renderList("events", lines.reverse(), "");
}

// --- Guide -------------------------------------------------------------------------------------------------------------

// `guide` is undefined outside a scenario. In an instruction, [name] stands for a replica or a button.
function renderGuide(guide) {
  element("introduction").hidden = Boolean(guide);
  element("scenario").hidden = !guide;
  if (!guide) return;
  const parts = (text) => text.split(/[[\]]/).map((part, at) => (at % 2 ? make("kbd", "", part) : part));
  element("scenario").parentElement.scrollTop = 0;
  element("situation").textContent = guide.situation;
  element("instructions").replaceChildren(...guide.instructions.map((text) => make("li", "", ...parts(text))));
}

function renderLesson(text) {
  const lesson = element("lesson");
  if (lesson.textContent === text) return;
  lesson.textContent = text;
  if (text) lesson.closest(".scrolls").scrollTop = lesson.offsetTop; // Only the panel: the user may be watching a log.
}

// --- Selection ---------------------------------------------------------------------------------------------------------

const isLinkDown = (state, link) => state.cut.some((each) => String(each) === String(link));

// The links that the selection stands for: one link, or all links of a replica. Each is a sorted pair of replicas.
function selectedLinks(state, { replica, link }) {
  if (link) return [link];
  const others = state.replicas.map((_, at) => at + 1).filter((other) => other !== replica);
  return others.map((other) => [Math.min(replica, other), Math.max(replica, other)]);
}

// Describe the selected replica, link or message, and enable the actions that apply to it.
function renderSelection(state, selection) {
  const message = state.messages.find((each) => each.number === selection.message);
  const replica = state.replicas[selection.replica - 1];
  const linkStates = () => selectedLinks(state, selection).map((link) => (isLinkDown(state, link) ? "partitioned" : "connected"));
  let [kind, about, conditions] = ["replica", "Select a replica, a link or a message to act on it.", []];
  if (replica) {
    about = describeReplica(replica);
    conditions = [...linkStates(), ...replicaConditions(replica)];
  } else if (selection.link) {
    const [one, other] = selection.link;
    [kind, conditions] = ["link", linkStates()];
    about = `The link between S${one} and S${other} is ${isLinkDown(state, selection.link) ? "down" : "up"}.`;
  } else if (message) {
    [kind, conditions] = ["message", message.isLost ? [] : ["flying"]];
    about = `${message.from ? `S${message.from}` : "Client"} to ${message.to ? `S${message.to}` : "client"}: ${message.text}`;
  }
  element("about").textContent = about;
  for (const button of element("actions").children) {
    button.hidden = button.dataset.on !== kind;
    // Not `disabled`: a button that has just been used would lose the keyboard focus.
    button.ariaDisabled = !conditions.includes(button.dataset.if);
  }
}

function replicaConditions({ role, hangs, isVoter }) {
  const membership = isVoter ? "voter" : "removed";
  if (role === "down") return [membership, "down"];
  return [membership, "up", hangs ? "stalled" : "writing", role === "leader" ? "leading" : "following"];
}

function describeReplica({ name, role, term, isVoter, chances }) {
  if (role === "leader") return `${name} is the leader of term ${term}.`;
  if (!isVoter) return `${name} has been removed from the group${role === "down" ? " and is down" : ""}.`;
  if (role === "down") return `${name} is down.`;
  const voters = (reason) => chances.flatMap(([voter, why]) => (why === reason ? [voter] : [])).join(", ");
  const reasons = [...new Set(chances.map(([, why]) => why))].filter(Boolean);
  const refusals = reasons.map((why) => ` Not ${voters(why)}: ${why}.`);
  return `Would vote for ${name} now: ${voters("") || "no one"}.${refusals.join("")}`;
}

// --- Logs. `logTable` is shared with trace pages, and reads its data through these four globals. -----------------------

const trace = { entries: [] };
const stateAt = (replica) => replica;
const pairsAt = (replica) => new Map(replica.pairs);
const logAt = (replica) => replica.positions;

// "PUT x 1" becomes "x = 1", and "voters: S1, S2" becomes "{1,2}".
const abbreviate = (command) =>
  command.startsWith("voters") ? `{${command.match(/\d+/g)}}` : command.replace(/^PUT (\S+) (\S+)$/, "$1 = $2");

function renderLogs({ replicas }) {
  trace.entries = replicas.flatMap((replica) => replica.log);
  for (const entry of trace.entries) entry[2] = abbreviate(entry[2]);
  for (const replica of replicas) {
    replica.positions = [];
    for (const entry of replica.log) replica.positions[entry[0]] = trace.entries.indexOf(entry);
  }
  element("moment").replaceChildren(logTable(replicas));
}
