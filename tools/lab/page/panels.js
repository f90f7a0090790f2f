"use strict";

// Renders a state from the server into the panels around the ring: guide, selection, logs, clients and events.

const element = (id) => document.getElementById(id);
const formatTime = (ms) => (ms / 1000).toFixed(3);

const drawnFrom = new WeakMap(); // for each child that `renderChildren` has made, its item as JSON

// Give an element one child for each item, and return whether any has changed. The child of an unchanged item is kept:
// replacing it would disturb scrolling and text selection, and a long log would take too long to draw in every frame.
function renderChildren(id, items, makeChild) {
  const parent = element(id);
  const children = [...parent.children];
  let hasChanged = children.length !== items.length;
  items.forEach((item, at) => {
    const json = JSON.stringify(item);
    if (drawnFrom.get(children[at]) === json) return;
    const child = makeChild(item);
    drawnFrom.set(child, json);
    if (children[at]) children[at].replaceWith(child);
    else parent.append(child);
    hasChanged = true;
  });
  for (const surplus of children.slice(items.length)) surplus.remove();
  return hasChanged;
}

function renderLines(id, lines, placeholder) {
  const items = lines.length ? lines.map((text) => ["", text]) : [["placeholder", placeholder]];
  return renderChildren(id, items, ([className, text]) => make("li", className, text));
}

function eventLine([at, text, isMilestone]) {
  const line = make("li", isMilestone ? "milestone" : "", make("time", "", formatTime(at)), make("span", "", text));
  line.dataset.at = at;
  return line;
}

// The newest request and the newest event come first, so they are visible without scrolling. While time advances, the user
// may be reading further down.
function renderLists({ reasons, calls, events }, hasAdvanced) {
  const hasChanged = {
    reasons: renderLines("reasons", reasons, "Nothing is blocked."),
    calls: renderLines("calls", [...calls].reverse(), "No client requests yet."),
    events: renderChildren("events", [...events].reverse(), eventLine),
  };
  for (const id in hasChanged) if (hasChanged[id] && !hasAdvanced) element(id).scrollTop = 0;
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

function renderDeviation(wayBack) {
  element("deviation").hidden = !wayBack;
  const label = wayBack ? `Go back to step ${wayBack.step}` : "";
  if (element("rejoin").textContent !== label) element("rejoin").textContent = label; // A screen reader repeats each change.
}

// --- Selection ---------------------------------------------------------------------------------------------------------

const isLinkDown = (state, link) => state.cut.some((each) => String(each) === String(link));

// The links that the selection stands for: one link, or all links of a replica. Each is a sorted pair of replicas.
function selectedLinks(state, { replica, link }) {
  if (link) return [link];
  const others = state.replicas.map((_, at) => at + 1).filter((other) => other !== replica);
  return others.map((other) => [Math.min(replica, other), Math.max(replica, other)]);
}

// Return what kind of thing is selected, a sentence about it, and which `data-if` conditions of the actions it meets.
function describeSelection(state, selection) {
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
  return { kind, about, conditions };
}

// Describe the selected replica, link or message, and enable the actions that apply to it.
function renderSelection(state, selection) {
  const { kind, about, conditions } = describeSelection(state, selection);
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
  if (!isVoter) return `${name} ${role === "down" ? "is down, and " : ""}is no voter in the log of the latest leader.`;
  if (role === "down") return `${name} is down.`;
  return chances;
}

// --- Logs --------------------------------------------------------------------------------------------------------------

// "PUT x 1" becomes "x = 1", and "voters: S1, S2; learners: S3" becomes "{1,2}; learners: {3}".
function abbreviate(command) {
  const asSet = (names) => `{${names.match(/\d/g)}}`;
  return command.replace(/^PUT (\S+) (\S+)$/, "$1 = $2").replace("voters: ", "").replace(/S\d(, S\d)*/g, asSet);
}

// Return what a replica's cell in a row of the table shows, in the form that `makeCell` takes.
function cellOf({ first, log, isUp, committed, stable }, index) {
  if (index < first) return { className: "gone", text: "in a snapshot" };
  if (index - first >= log.length) return { text: "" };
  const [, term, text] = log[index - first];
  const flags = [isUp && index <= committed && "committed", index > stable && "unsafe"].filter(Boolean);
  return { className: ["entry", ...flags].join(" "), text, term, colour: colourOfTerm(term) };
}

function makeCell({ className, text, term, colour }) {
  if (!term) return make("td", className, text);
  const cell = make("td", className, make("b", "", String(term)), abbreviate(text));
  cell.style.setProperty("--term", colour);
  cell.title = `term ${term}: ${text}`;
  return cell;
}

// The values that clients would read at a replica.
function valuesCell({ isUp, pairs }) {
  const text = pairs.map(([key, value]) => `${key} = ${value}`).join(", ") || "none";
  return make("td", "pairs", isUp ? text : "");
}

// The logs side by side, with each replica's state above and its state machine below.
function renderLogs({ replicas }) {
  const row = (heading, cells) => make("tr", "", make("th", "", String(heading)), ...cells);
  const length = Math.max(...replicas.map((replica) => replica.last));
  const rows = Array.from({ length }, (_, at) => [at + 1, replicas.map((replica) => cellOf(replica, at + 1))]);
  element("replicas").replaceChildren(row("entry", replicas.map((replica) => replicaCell(replica, replica))));
  renderChildren("entries", rows, ([index, cells]) => row(index, cells.map(makeCell)));
  element("values").replaceChildren(row("keys", replicas.map(valuesCell)));
}
