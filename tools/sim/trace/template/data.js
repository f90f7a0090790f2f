"use strict";

// The recorded trace, and the layout of its events.

const trace = JSON.parse(document.getElementById("trace").textContent);
const lanes = trace.lanes.map(([name, group], number) => ({ number, name, group, isReplica: group !== null }));
const events = trace.events.map(([at, lane, kind, text, arrow], number) => ({
  number,
  at,
  lane: lanes[lane],
  kind: trace.kinds[kind],
  text: trace.texts[text],
  arrow,
}));
const arrows = trace.arrows.map(([sent, to, arrivals]) => ({ sent: events[sent], to: lanes[to], arrivals }));
const calls = trace.calls.map(([lane, called, end, isAnswered, text]) => {
  return { lane: lanes[lane], called, end, isAnswered, text };
});
const chain = new Set((trace.violation?.chain ?? []).map((number) => events[number])); // the events that caused the violation
const groups = [...new Set(lanes.filter((lane) => lane.isReplica).map((lane) => lane.group))];
const statesOf = lanes.map(() => []);
for (const [event, lane, role, term, votedFor, committed, stable, first, last, log, pairs, waits] of trace.states) {
  // A state begins with an event, not at a time: a replica can stop and start again within one instant.
  const since = Math.max(event, statesOf[lane].at(-1)?.since ?? 0);
  const state = { since, role: trace.roles[role], term, votedFor, committed, stable, first, last, log, pairs };
  statesOf[lane].push({ ...state, isUp: state.role !== "down", waits: waits.map((text) => trace.texts[text]) });
}

const TRAFFIC = new Set(["message", "request", "heartbeat"]);
const ROUTINE = new Set(["entry", "call"]);
const ARROWS_PER_BUCKET = 64;
const ROW_HEIGHT = 22; // of a row with one line of text

const isImportant = (event) => chain.has(event) || (!TRAFFIC.has(event.kind) && !ROUTINE.has(event.kind));

// An event's text, or for an arrival, the text of the message.
function textOf(event) {
  return event.arrow < 0 ? event.text : `from ${arrows[event.arrow].sent.lane.name}: ${arrows[event.arrow].sent.text}`;
}

// Binary search: the first of `count` positions for which the monotonic predicate `isAfter` holds.
function firstPlace(count, isAfter) {
  let low = 0;
  let high = count;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (isAfter(middle)) high = middle;
    else low = middle + 1;
  }
  return low;
}

const eventAt = (at) => firstPlace(events.length, (place) => events[place].at >= at);

// The visible events, and the position of every event in rows. A hidden event lies between two rows.
// Rows can span several lines of text, so `tops` holds the offset of each.
class Layout {
  constructor(detail, group) {
    this.lanes = lanes.filter((lane) => !lane.isReplica || group === "" || lane.group === group);
    this.columns = new Map(this.lanes.map((lane, column) => [lane, column]));
    this.detail = detail;
    this.rows = events.filter((event) => this.hasRow(event));
    this.places = this.placeEvents();
    this.buckets = this.sortArrows();
    this.setHeights(() => ROW_HEIGHT);
  }

  setHeights(heightOf) {
    this.tops = new Float64Array(this.rows.length + 1);
    this.rows.forEach((event, row) => (this.tops[row + 1] = this.tops[row] + heightOf(event)));
  }

  get height() {
    return this.tops[this.rows.length];
  }

  // The distance from the top to a place. Events are at the middle of the first line of their row.
  y(place) {
    const row = Math.floor(place - 0.5);
    const middle = (at) => (at < 0 ? at * ROW_HEIGHT : this.tops[Math.min(at, this.rows.length)]) + ROW_HEIGHT / 2;
    return middle(row) + (place - 0.5 - row) * (middle(row + 1) - middle(row));
  }

  // The row that is at a distance from the top.
  rowAt(y) {
    return firstPlace(this.rows.length, (row) => this.tops[row + 1] > y);
  }

  // Events without a row are spread evenly between the two rows around them.
  placeEvents() {
    const places = new Float64Array(events.length + 1);
    let begin = 0;
    this.rows.forEach((event, row) => {
      const count = event.number - begin + 1;
      for (let at = begin; at <= event.number; at++) places[at] = row - 0.5 + (at - begin + 1) / count;
      begin = event.number + 1;
    });
    return places.fill(this.rows.length, begin);
  }

  hasRow(event) {
    if (event.lane && !this.columns.has(event.lane)) return false;
    if (chain.has(event)) return true;
    if (event.kind === "message") return this.detail !== "story";
    return !TRAFFIC.has(event.kind) || this.detail === "all";
  }

  hasArrow(arrow) {
    const isInLanes = this.columns.has(arrow.sent.lane) && this.columns.has(arrow.to);
    return isInLanes && (this.hasRow(arrow.sent) || (arrow.sent.kind === "request" && this.detail !== "story"));
  }

  // Bucket arrows by the rows that they cross, so that drawing visits only the visible ones.
  sortArrows() {
    const buckets = Array.from({ length: Math.floor(this.rows.length / ARROWS_PER_BUCKET) + 2 }, () => []);
    for (const arrow of arrows) {
      if (!this.hasArrow(arrow)) continue;
      const from = this.places[arrow.sent.number];
      const to = arrow.arrivals.length ? this.places[arrow.arrivals[arrow.arrivals.length - 1]] : from + 1;
      for (let at = Math.floor(from / ARROWS_PER_BUCKET); at <= Math.floor(to / ARROWS_PER_BUCKET); at++) {
        buckets[at].push(arrow);
      }
    }
    return buckets;
  }

  arrowsBetween(first, last) {
    const found = new Set();
    for (let at = Math.floor(first / ARROWS_PER_BUCKET); at <= Math.floor(last / ARROWS_PER_BUCKET); at++) {
      for (const arrow of this.buckets[at] ?? []) found.add(arrow);
    }
    return found;
  }

  placeOfTime(at) {
    return this.places[eventAt(at)];
  }

  // The row of an event, or of the next one that has a row.
  rowOf(event) {
    return Math.min(Math.floor(this.places[event.number]), this.rows.length - 1);
  }
}

// A replica's state at an event; undefined before its first recorded state.
function stateAt(lane, event) {
  const states = statesOf[lane.number];
  return states[firstPlace(states.length, (place) => states[place].since > event.number) - 1];
}

// The values of all keys on a replica at an event.
function pairsAt(lane, event) {
  const pairs = new Map();
  for (const state of statesOf[lane.number]) {
    if (state.since > event.number) break;
    for (const [key, value] of state.pairs) {
      if (value < 0) pairs.delete(trace.texts[key]);
      else pairs.set(trace.texts[key], trace.texts[value]);
    }
  }
  return pairs;
}

// The log of a replica at an event: numbers of entries by index.
function logAt(lane, event) {
  const log = [];
  for (const state of statesOf[lane.number]) {
    if (state.since > event.number) break;
    log.length = Math.min(log.length, state.last + 1);
    for (const entry of state.log) log[trace.entries[entry][0]] = entry;
  }
  return log;
}
