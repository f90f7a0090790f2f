"use strict";

// The session, which this page keeps as a list of steps, and what the server says about its state at a time.

const AHEAD_MS = 100; // of real time that is asked for at once while the session runs
const WHOLE_MS = 300_000;
const LOOK_AHEAD_MS = [100, 1000, 5000];

const element = (id) => document.getElementById(id);
const page = {
  session: null,
  past: [], // what `undo` goes back to
  state: null, // at `state.now`
  shown: 0, // the time that is drawn, at most `state.now`
  chosen: {}, // a replica, a link or a message
  isRunning: false,
  isAsking: false,
  wanted: null, // the time to ask for next
  drawnAt: 0,
  ring: null,
};

// --- The server --------------------------------------------------------------------------------------------------------

// Steps up to a time: the future may be played again, until a new step replaces it.
const until = (at) => ({ ...page.session, steps: page.session.steps.filter((step) => step.at <= at), ends: at });

const post = (session) => postText(JSON.stringify(session));

async function postText(session) {
  const answer = await fetch("view", { method: "POST", body: new URLSearchParams({ session }) });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

// Do something that needs the server, and tell what went wrong.
async function attempt(work) {
  try {
    await work();
    tell("");
  } catch (error) {
    setRunning(false);
    tell(error instanceof TypeError ? "The laboratory does not answer: has it ended?" : error.message);
  }
}

function tell(problem) {
  element("problem").hidden = !problem;
  element("problem").textContent = problem;
}

// Go to a time. While one answer is awaited, only the last wish is kept.
async function go(at) {
  page.wanted = Math.max(0, Math.min(Math.round(at), WHOLE_MS));
  if (page.isAsking) return;
  page.isAsking = true;
  await attempt(async () => {
    while (page.wanted !== null) {
      const [session, asked] = [page.session, until(page.wanted)];
      page.wanted = null;
      const state = await post(asked);
      if (session === page.session) show(state);
      if (state.now < asked.ends) setRunning(false); // A mistake in the code has ended the run.
    }
  });
  page.isAsking = false;
}

// --- Steps -------------------------------------------------------------------------------------------------------------

// Do something now, in one step or several. What was recorded after this moment is replaced.
const act = (...steps) =>
  attempt(async () => {
    const { now } = page.state;
    const session = until(now);
    session.steps.push(...steps.map((step) => ({ at: now, ...step })));
    const state = await post(session);
    page.past.push({ session: page.session, now });
    page.session = session;
    show(state);
  });

function undo() {
  const last = page.past.pop();
  if (!last) return;
  page.session = last.session;
  goTo(last.now);
}

function goTo(at) {
  setRunning(false);
  return go(at);
}

function begin(session) {
  Object.assign(page, { session, past: [], shown: 0, chosen: {}, state: null });
  page.ring = new Ring(element("ring"), session.replicas, choose);
  goTo(0);
}

const fresh = (replicas) => ({ version: 1, seed: Math.floor(Math.random() * 1e6), replicas, steps: [], ends: 0 });

// --- Time --------------------------------------------------------------------------------------------------------------

function setRunning(isRunning) {
  page.isRunning = isRunning;
  element("play").textContent = isRunning ? "Pause" : "Run";
}

function frame(at) {
  const passed = (at - page.drawnAt) * element("speed").value;
  page.drawnAt = at;
  if (page.state) {
    page.shown = Math.min(page.state.now, page.shown + passed);
    const ahead = Math.max(1, AHEAD_MS * element("speed").value);
    if (page.isRunning && page.state.now === WHOLE_MS) {
      setRunning(false);
      tell("This is the end: a session lasts for five minutes at most.");
    }
    if (page.isRunning && !page.isAsking && page.shown > page.state.now - ahead / 2) go(page.state.now + ahead);
    page.ring.move(page.shown);
  }
  requestAnimationFrame(frame);
}

const momentsOf = (state) => state.events.map(([at]) => Math.ceil(at));

const back = () => goTo(Math.max(0, ...momentsOf(page.state).filter((at) => at < page.state.now)));

// Go to the next thing that happens.
function step() {
  setRunning(false);
  return attempt(async () => {
    const { now } = page.state;
    let next;
    for (const ms of LOOK_AHEAD_MS) {
      next ??= momentsOf(await post(until(Math.min(now + ms, WHOLE_MS)))).find((at) => at > now);
    }
    await go(next ?? now + LOOK_AHEAD_MS[LOOK_AHEAD_MS.length - 1]);
  });
}

// --- What is shown -----------------------------------------------------------------------------------------------------

function show(state) {
  const isJump = !page.state || !page.isRunning || state.now < page.state.now;
  page.state = state;
  page.session.ends = Math.max(page.session.ends, state.now);
  if (isJump) page.shown = state.now;
  element("time").max = page.session.ends;
  element("time").value = state.now;
  element("now").textContent = `${(state.now / 1000).toFixed(3)} s`;
  list("reasons", state.reasons, "Nothing waits.");
  list("calls", state.calls, "No client has called yet.");
  list("events", state.events.map(([at, text]) => `${(at / 1000).toFixed(3)} ${text}`).reverse(), "");
  showLogs(state);
  showChosen();
}

function list(id, texts, none) {
  const lines = texts.length ? texts : [none];
  const shown = [...element(id).children].map((line) => line.textContent);
  if (String(shown) !== String(lines)) element(id).replaceChildren(...lines.map((text) => make("li", "", text)));
}

function choose(chosen) {
  page.chosen = chosen;
  if (chosen.message) setRunning(false); // or it would be gone
  if (page.state) showChosen();
}

// What is chosen, and what can be done with it.
function showChosen() {
  const { state, chosen } = page;
  const message = state.messages.find((each) => each.number === chosen.message);
  const replica = state.replicas[chosen.replica - 1];
  let [about, kinds] = ["Choose a replica, a link or a message to change something.", []];
  if (replica) {
    kinds = kindsOf(replica);
    about = aboutReplica(replica);
  } else if (chosen.link) {
    const [one, other] = chosen.link;
    kinds = [isCut({ one, other }) ? "cut" : "link"];
    about = `The link between S${one} and S${other} ${isCut({ one, other }) ? "is cut" : "works"}.`;
  } else if (message) {
    kinds = message.isLost ? [] : ["message"];
    about = `${message.from ? `S${message.from}` : "Client"} to ${message.to ? `S${message.to}` : "client"}: ${message.text}`;
  }
  element("about").textContent = about;
  for (const button of element("actions").children) button.hidden = !kinds.includes(button.dataset.for);
  page.ring.show(state, chosen);
}

const linksOf = (replica) => page.ring.links.filter(({ one, other }) => [one, other].includes(replica));
const isCut = ({ one, other }) => page.state.cut.some((link) => String(link) === String([one, other]));

// Which buttons are for a replica now.
function kindsOf(replica) {
  const links = linksOf(page.chosen.replica);
  const kinds = [links.some(isCut) ? "cut off" : "", links.every(isCut) ? "" : "linked"];
  if (replica.role === "down") return [...kinds, "down"];
  return [...kinds, "up", replica.hangs ? "hangs" : "works", replica.role === "leader" ? "leads" : "follows"];
}

function aboutReplica({ name, role, chances }) {
  if (role === "down") return `${name} does not run.`;
  if (role === "leader") return `${name} leads.`;
  const voters = (reason) => chances.flatMap(([voter, why]) => (why === reason ? [voter] : [])).join(", ");
  const reasons = [...new Set(chances.map(([, why]) => why))].filter(Boolean);
  const not = reasons.map((why) => ` Not ${voters(why)}: ${why}.`);
  return `Would vote for ${name} now: ${voters("") || "none"}.${not.join("")}`;
}

function pressed({ dataset }) {
  const { replica, link, message } = page.chosen;
  if (dataset.all) {
    const links = linksOf(replica).filter((each) => isCut(each) === (dataset.do === "mend"));
    act(...links.map(({ one, other }) => ({ do: dataset.do, replica: one, other })));
  } else {
    act({ do: dataset.do, ...(replica ? { replica } : link ? { replica: link[0], other: link[1] } : { message }) });
  }
}

// --- The table of logs, which is that of story pages -------------------------------------------------------------------

const story = { entries: [] };
const stateAt = (replica) => replica;
const pairsAt = (replica) => new Map(replica.pairs);
const logAt = (replica) => replica.places;

function showLogs({ replicas }) {
  story.entries = replicas.flatMap((replica) => replica.log);
  for (const entry of story.entries) entry[2] = entry[2].replace(/^PUT (\S+) (\S+)$/, "$1 = $2");
  for (const replica of replicas) {
    replica.places = [];
    for (const entry of replica.log) replica.places[entry[0]] = story.entries.indexOf(entry);
  }
  element("moment").replaceChildren(logTable(replicas));
}

// --- Files, keys and buttons -------------------------------------------------------------------------------------------

function save() {
  const link = make("a");
  link.href = URL.createObjectURL(new Blob([JSON.stringify(page.session, null, 1)], { type: "application/json" }));
  link.download = "raft-session.json";
  link.click();
  URL.revokeObjectURL(link.href);
}

const open = (file) =>
  attempt(async () => {
    const text = await file.text();
    await postText(text); // It says what is wrong with the file.
    begin(JSON.parse(text));
  });

const play = () => setRunning(!page.isRunning);
const CLICKS = { play, step, back, undo, save, open: () => element("file").click() };
const KEYS = { " ": play, ArrowRight: step, ArrowLeft: back };
const CHANGES = {
  file: ({ files }) => open(files[0]),
  time: ({ value }) => goTo(Number(value)),
  replicas: (select) => {
    begin(fresh(Number(select.value)));
    select.value = "";
  },
};

async function start() {
  readColours();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => (readColours(), show(page.state)));
  for (const [id, act] of Object.entries(CLICKS)) element(id).addEventListener("click", act);
  for (const [id, act] of Object.entries(CHANGES)) element(id).addEventListener("input", ({ target }) => act(target));
  element("story").addEventListener("submit", ({ target }) => (target.session.value = JSON.stringify(page.session)));
  element("actions").addEventListener("click", ({ target }) => target.dataset.do && pressed(target));
  element("events").addEventListener("pointerdown", ({ target }) => {
    const place = [...element("events").children].indexOf(target);
    if (place >= 0) goTo(momentsOf(page.state).reverse()[place]);
  });
  document.addEventListener("keydown", (event) => {
    if (event.target.matches("input, select, button") || !(event.key in KEYS)) return;
    event.preventDefault();
    KEYS[event.key]();
  });
  begin((await (await fetch("opened")).json()) ?? fresh(5));
  requestAnimationFrame(frame);
}

start();
