// The rows, the cursor, and the key and button handlers.

const ROWS_BEYOND_SIGHT = 25;
const CHARACTER_WIDTH_MAX = 9; // on average, in pixels
const OTHER_CHARACTERS = 14; // in a row, before the text
const PAUSE = 100_000; // microseconds
const LINK_DELAY_MS = 300;
const NAME_HEIGHT = 11;

const element = (id) => document.getElementById(id);
const [scroller, rows, search, detail, group] = ["scroll", "rows", "search", "detail", "group"].map(element);
const page = {
  layout: null,
  diagram: null,
  cursor: events[0],
  group: groups[0], // whose logs are shown
  painted: [0, 0], // the first row that is drawn, and the one after the last
  width: 0, // of the rows
  words: "", // searched for
  timer: 0, // debounces updates of the URL
};

// --- Drawing ---------------------------------------------------------------------------------------------------------

// Redo the layout after the filter or the window size has changed.
function layOut() {
  readColours();
  page.layout = new Layout(detail.value, group.value);
  for (const states of statesOf) for (const state of states) state.place = page.layout.places[state.since];
  for (const call of calls) {
    call.from = page.layout.placeOfTime(call.called);
    call.to = page.layout.placeOfTime(call.end);
  }
  page.width = scroller.clientWidth;
  page.diagram = new Diagram(element("diagram"), page.layout, page.width);
  rows.style.setProperty("--lanes", `${page.diagram.width + 4}px`);
  measureRows();
  element("tall").style.height = `${page.layout.height}px`;
  nameLanes();
  paint();
  choose(page.cursor);
}

// Let the browser break long texts into lines, so that each row gets the height that it needs.
function measureRows() {
  const fits = (page.width - page.diagram.width) / CHARACTER_WIDTH_MAX;
  const long = page.layout.rows.filter((event) => textOf(event).length + OTHER_CHARACTERS > fits);
  const lines = long.map(rowOf);
  rows.classList.add("measured");
  rows.replaceChildren(...lines);
  const heights = new Map(long.map((event, place) => [event, lines[place].offsetHeight]));
  rows.classList.remove("measured");
  page.layout.setHeights((event) => heights.get(event) ?? ROW_HEIGHT);
}

function nameLanes() {
  const names = element("names");
  names.classList.toggle("close", page.diagram.laneWidth < 26);
  const every = Math.ceil(NAME_HEIGHT / page.diagram.laneWidth); // Without room for all names, some are left out.
  const named = page.layout.lanes.filter((_, place) => place % every === 0);
  names.replaceChildren(
    ...named.map((lane) => {
      const name = make("span", "", lane.name);
      name.style.left = `${page.diagram.x(lane)}px`;
      return name;
    }),
  );
}

// Draw the visible rows plus a margin, so that short scrolls need no redraw.
function paint() {
  const [top, bottom] = inSight();
  const first = Math.max(0, top - ROWS_BEYOND_SIGHT);
  const last = Math.min(page.layout.rows.length, bottom + 1 + ROWS_BEYOND_SIGHT);
  page.painted = [first, last];
  page.diagram.draw(first, last, page.cursor);
  rows.replaceChildren(...page.layout.rows.slice(first, last).map((event, place) => placedRow(event, first + place)));
}

// The first and the last row that can be seen.
function inSight() {
  return [scroller.scrollTop, scroller.scrollTop + scroller.clientHeight].map((y) => page.layout.rowAt(y));
}

function paintIfNeeded() {
  const [top, bottom] = inSight();
  const [first, last] = page.painted;
  if (top < first || (bottom >= last && last < page.layout.rows.length)) paint();
}

// Show which row the cursor is on, without rebuilding the rows.
function markCursor(row) {
  const [first, last] = page.painted;
  page.diagram.draw(first, last, page.cursor);
  rows.querySelector(".selected")?.classList.remove("selected");
  rows.children[row - first]?.classList.add("selected");
}

function rowOf(event) {
  const name = event.lane ? [make("b", "", event.lane.name)] : [];
  const text = make("span", classOf(event), ...name, textOf(event));
  return make("li", "", make("time", "", seconds(event.at, 3)), text);
}

function placedRow(event, place) {
  const before = page.layout.rows[place - 1];
  const row = rowOf(event);
  row.classList.toggle("pause", before !== undefined && event.at - before.at > PAUSE);
  row.classList.toggle("selected", event === page.cursor);
  row.classList.toggle("chain", chain.has(event));
  row.style.top = `${page.layout.tops[place]}px`;
  row.addEventListener("click", () => choose(event));
  return row;
}

function classOf(event) {
  const found = isFound(event) ? " found" : "";
  if (event.kind === "violation") return `violation${found}`;
  if (TRAFFIC.has(event.kind)) return `traffic${found}`;
  if (event.kind === "wait") return `wait${found}`;
  return (isImportant(event) && event.kind !== "vote" ? "important" : "") + found;
}

// --- The cursor ------------------------------------------------------------------------------------------------------

// Put the cursor on an event, and scroll it into view.
function choose(event) {
  const row = page.layout.rowOf(event);
  page.cursor = page.layout.rows[row] ?? event;
  page.group = group.value || (page.cursor.lane?.group ?? page.group);
  const top = page.layout.tops[row];
  if (top < scroller.scrollTop || page.layout.tops[row + 1] + ROW_HEIGHT > scroller.scrollTop + scroller.clientHeight) {
    scroller.scrollTop = top - scroller.clientHeight / 3;
  }
  paintIfNeeded();
  markCursor(row);
  showMoment(element("moment"), page.cursor, page.group);
  clearTimeout(page.timer);
  page.timer = setTimeout(() => history.replaceState(null, "", linkTo(page.cursor)), LINK_DELAY_MS);
}

// Go to the next event in a direction for which `fits` holds.
function step(direction, fits = () => true) {
  let row = page.layout.rowOf(page.cursor) + direction;
  while (page.layout.rows[row] && !fits(page.layout.rows[row])) row += direction;
  if (page.layout.rows[row]) choose(page.layout.rows[row]);
}

// A link has a time, and `n` counts the events of that time from 1. Without `n`, it leads to the next row from then on.
const linkTo = (event) => `#t=${seconds(event.at, 6)}&n=${event.number - eventAt(event.at) + 1}`;

function followLink(url) {
  const [, time, n] = /^#t=([0-9.]+)(?:&n=([1-9]\d*))?$/.exec(new URL(url).hash) ?? [];
  if (!time) return;
  const event = events[Math.min(eventAt(Math.round(time * 1e6)) + Number(n ?? 1) - 1, events.length - 1)];
  if (n && !page.layout.hasRow(event)) {
    if (TRAFFIC.has(event.kind)) detail.value = "all";
    group.value = "";
    layOut();
  }
  choose(event);
}

// --- Search ----------------------------------------------------------------------------------------------------------

const isFound = (event) =>
  page.words !== "" && `${event.lane?.name ?? ""} ${textOf(event)}`.toLowerCase().includes(page.words);

function find(direction) {
  page.words = search.value.trim().toLowerCase();
  const count = page.layout.rows.filter(isFound).length;
  element("found").textContent = page.words ? `${count} found` : "";
  if (count && direction) step(direction, isFound);
  else paint();
}

// --- Keys and buttons ------------------------------------------------------------------------------------------------

const STEPS = {
  ArrowDown: () => step(1),
  ArrowUp: () => step(-1),
  ArrowRight: () => step(1, isImportant),
  ArrowLeft: () => step(-1, isImportant),
  Home: () => choose(page.layout.rows[0]),
  End: () => choose(page.layout.rows[page.layout.rows.length - 1]),
  "/": () => search.focus(),
};

function pressed(event) {
  const isTyping = event.target.matches("input, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || !(event.key in STEPS)) return;
  event.preventDefault();
  STEPS[event.key]();
}

function searchPressed(event) {
  if (event.key === "Enter") find(event.shiftKey ? -1 : 1);
  if (event.key === "Escape") scroller.focus();
}

function begin() {
  document.querySelector("h1").textContent = trace.title;
  group.replaceChildren(make("option", "", "all groups"), ...groups.map((name) => make("option", "", name)));
  group.options[0].value = "";
  group.hidden = groups.length < 2;
  const buttons = { back: "ArrowUp", forward: "ArrowDown", earlier: "ArrowLeft", later: "ArrowRight" };
  for (const [id, key] of Object.entries(buttons)) element(id).addEventListener("click", STEPS[key]);
  for (const select of [detail, group]) select.addEventListener("change", layOut);
  search.addEventListener("input", () => find(0));
  search.addEventListener("keydown", searchPressed);
  scroller.addEventListener("scroll", () => requestAnimationFrame(paintIfNeeded), { passive: true });
  document.addEventListener("keydown", pressed);
  window.addEventListener("resize", () => (scroller.clientWidth === page.width ? paint() : layOut()));
  window.addEventListener("hashchange", ({ newURL }) => followLink(newURL)); // page.timer may have replaced the URL since.
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", layOut);
  element("violation").replaceChildren(...violationPanel(choose));
  if (trace.violation) page.cursor = [...chain].pop() ?? events[events.length - 1];
  layOut();
  followLink(location.href);
}

begin();
