// The panel that shows the event under the cursor, and the replicas and clients at that time.

const ENTRIES_SHOWN = 8; // the last ones of the longest log
const PAIRS_SHOWN = 4;

// An element with a class, whose content is text or other elements: user data never becomes markup.
function make(tag, className, ...content) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...content);
  return element;
}

const seconds = (at, digits = 4) => (at / 1e6).toFixed(digits);

function showMoment(panel, event, group) {
  const name = event.lane ? `${event.lane.name} ` : "";
  const title = make("h2", "", `At ${seconds(event.at)} s`);
  const said = make("p", "", make("b", "", name), textOf(event));
  const replicas = lanes.filter((lane) => lane.isReplica && lane.group === group && stateAt(lane, event));
  const logs = replicas.length ? [logTable(replicas, event)] : [];
  panel.replaceChildren(title, said, ...logs, ...whyNot(replicas, event), ...waitingCalls(event.at));
}

// The run's violation and the events that caused it. Clicking an event calls `choose`.
function violationPanel(choose) {
  if (!trace.violation) return [];
  const lines = [...chain].map((event) => {
    const link = make("button", "", make("b", "", `${seconds(event.at, 3)} ${event.lane?.name ?? ""} `), textOf(event));
    link.addEventListener("click", () => choose(event));
    return make("li", "", link);
  });
  const reasons = trace.violation.reasons.map((reason) => make("p", "small", reason));
  return [make("h2", "", `Violated guarantee: ${trace.violation.guarantee}`), make("ol", "", ...lines), ...reasons];
}

const listOf = (title, lines) => (lines.length ? [make("h2", "", title), make("ul", "", ...lines)] : []);

// What the replicas are blocked on at an event, and by which rules.
function whyNot(replicas, event) {
  const waits = replicas.flatMap((lane) => stateAt(lane, event).waits.map((text) => [lane, text]));
  return listOf(
    "Why nothing happens",
    waits.map(([lane, text]) => make("li", "", make("b", "", `${lane.name} `), text)),
  );
}

// The tails of a group's logs side by side, with each replica's state machine below.
function logTable(replicas, event) {
  const last = Math.max(0, ...replicas.map((lane) => stateAt(lane, event).last));
  const first = Math.max(1, last - ENTRIES_SHOWN + 1);
  const indexes = Array.from({ length: last - first + 1 }, (_, place) => first + place);
  const logs = replicas.map((lane) => logAt(lane, event));
  const full = make("caption", "small", "Filled: committed, as far as the replica knows. Dotted: not on its disk yet.");
  const head = make("tr", "", make("th", "", "entry"), ...replicas.map((lane) => replicaCell(lane, stateAt(lane, event))));
  const rows = indexes.map((index) => {
    const cells = replicas.map((lane, place) => logCell(stateAt(lane, event), index, logs[place][index], full));
    return make("tr", "", make("th", "", String(index)), ...cells);
  });
  const values = make("tr", "", make("th", "", "keys"), ...replicas.map((lane) => pairsCell(lane, event)));
  return make("table", "", full, make("thead", "", head), make("tbody", "", ...rows), make("tfoot", "", values));
}

function replicaCell(lane, state) {
  const vote = state.votedFor ? `voted for ${state.votedFor}` : "no vote yet";
  const last = state.isUp ? `commit index ${state.committed}` : "state on disk";
  const lines = [`${state.role}, term ${state.term}`, vote, last];
  return make("td", "", make("b", "", lane.name), ...lines.map((line) => make("small", "", line)));
}

function logCell(state, index, entry, full) {
  if (index < state.first) return make("td", "gone", "in a snapshot");
  if (entry === undefined || index > state.last) return make("td");
  const [, term, text] = trace.entries[entry];
  const cell = make("td", "entry", make("b", "", String(term)), text.split(" (session ")[0]);
  cell.classList.toggle("committed", state.isUp && index <= state.committed);
  cell.classList.toggle("unsafe", index > state.stable);
  cell.style.setProperty("--term", colourOfTerm(term));
  cell.title = `entry ${index} of term ${term}: ${text}`;
  cell.addEventListener("click", () => full.replaceChildren(cell.title));
  return cell;
}

// The values that clients would read here.
function pairsCell(lane, event) {
  if (!stateAt(lane, event).isUp) return make("td", "pairs");
  const pairs = [...pairsAt(lane, event)].sort().map(([key, value]) => make("div", "", `${key} = ${value}`));
  const rest = pairs.length > PAIRS_SHOWN ? [make("div", "", `and ${pairs.length - PAIRS_SHOWN} more`)] : [];
  return make("td", "pairs", ...(pairs.length ? pairs.slice(0, PAIRS_SHOWN) : ["none"]), ...rest);
}

function waitingCalls(at) {
  const waiting = calls.filter((call) => call.called <= at && at < call.end);
  const lines = waiting.map((call) => {
    return make("li", "", make("b", "", `${call.lane.name} `), `${call.text}, for ${seconds(at - call.called, 3)} s`);
  });
  return listOf("Pending calls", lines);
}
