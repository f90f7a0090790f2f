"use strict";

// The SVG drawing: replicas on a ring with their election timers and votes, their links, and messages in flight.

const CENTRE = { x: 300, y: 282 };
const RADIUS = { ring: 205, node: 42, timer: 52, vote: 64, client: 340 };
const LANE_OFFSET = 8; // keeps messages in opposite directions apart
const LOST_AT = 0.5; // the fraction of its path after which a lost message disappears

function draw(tag, parent, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.textContent = text;
  parent.append(element);
  return element;
}

class Ring {
  // `select` is called with the replica, link or message that the user picks.
  constructor(svg, count, select) {
    this.count = count;
    this.messages = new Map();
    svg.replaceChildren();
    const layers = ["links", "nodes", "messages"].map((name) => draw("g", svg, { class: name }));
    [, , this.messageLayer] = layers;
    this.links = [];
    for (let one = 1; one <= count; one++) {
      for (let other = one + 1; other <= count; other++) this.links.push(this.makeLink(layers[0], one, other, select));
    }
    this.nodes = Array.from({ length: count }, (_, at) => this.makeNode(layers[1], at + 1, select));
    this.select = select;
    this.timers = [];
  }

  at(replica, radius = RADIUS.ring) {
    const angle = ((replica - 1) / this.count) * 2 * Math.PI - Math.PI / 2;
    return { x: CENTRE.x + radius * Math.cos(angle), y: CENTRE.y + radius * Math.sin(angle) };
  }

  makeLink(layer, one, other, select) {
    const [a, b] = [this.at(one), this.at(other)];
    const name = `link between S${one} and S${other}`;
    const group = draw("g", layer, { class: "link", tabindex: 0, role: "button", "aria-label": name });
    for (const part of ["grip", "line"]) draw("line", group, { class: part, x1: a.x, y1: a.y, x2: b.x, y2: b.y });
    onPress(group, () => select({ link: [one, other] }));
    return { group, one, other };
  }

  makeNode(layer, replica, select) {
    const { x, y } = this.at(replica);
    const group = draw("g", layer, { class: "node", transform: `translate(${x} ${y})`, tabindex: 0, role: "button" });
    draw("circle", group, { class: "track", r: RADIUS.timer });
    const timer = draw("circle", group, { class: "timer", r: RADIUS.timer, pathLength: 1, transform: "rotate(-90)" });
    const body = draw("circle", group, { class: "body", r: RADIUS.node });
    const lines = [-12, 6, 23].map((dy, line) => draw("text", group, { class: `line${line}`, y: dy }));
    const votes = draw("g", group, {});
    const fault = draw("text", group, { class: "fault", y: RADIUS.timer + 6 });
    onPress(group, () => select({ replica }));
    return { group, timer, body, lines, votes, fault };
  }

  render(state, selection) {
    const down = new Set(state.cut.map(String));
    for (const { group, one, other } of this.links) {
      group.classList.toggle("cut", down.has(`${one},${other}`));
      group.classList.toggle("selected", String(selection.link) === `${one},${other}`);
    }
    state.replicas.forEach((replica, at) => this.renderNode(this.nodes[at], replica, state, selection.replica === at + 1));
    const known = new Map(state.messages.map((message) => [message.number, message]));
    for (const [number, { element }] of this.messages) {
      if (known.has(number)) continue;
      element.remove();
      this.messages.delete(number);
    }
    for (const message of state.messages) {
      const element = this.messages.get(message.number)?.element ?? this.makeMessage(message);
      element.style.setProperty("--term", message.term ? colourOfTerm(message.term) : "var(--muted)");
      element.classList.toggle("lost", message.isLost);
      element.classList.toggle("selected", selection.message === message.number);
      this.messages.set(message.number, { element, message });
    }
    this.timers = state.replicas.map((replica) => replica.timer);
  }

  renderNode(node, replica, state, isSelected) {
    const flags = [isSelected && "selected", replica.hangs && "stalled", !replica.isVoter && "removed"];
    node.group.setAttribute("class", ["node", replica.role, ...flags.filter(Boolean)].join(" "));
    const fault = replica.hangs ? "disk stalled" : "";
    node.fault.textContent = fault;
    node.group.setAttribute("aria-label", [replica.name, replica.role, `term ${replica.term}`, fault].filter(Boolean).join(", "));
    node.body.style.fill = replica.role === "down" ? "" : colourOfTerm(replica.term);
    const texts = [replica.name, replica.role, replica.isVoter ? `term ${replica.term}` : "removed"];
    node.lines.forEach((line, at) => (line.textContent = texts[at]));
    const votes = replica.role === "leader" ? votersOf(replica, state) : replica.votes;
    node.votes.replaceChildren();
    for (const [voter, isGranted] of votes) this.drawVote(node.votes, state.replicas.indexOf(replica) + 1, voter, isGranted);
  }

  // A vote is drawn on the side that faces the voter. A candidate's own vote faces outward.
  drawVote(layer, candidate, voter, isGranted) {
    const [from, to] = [this.at(candidate), this.at(voter, voter === candidate ? RADIUS.client : RADIUS.ring)];
    const angle = Math.atan2(to.y - from.y, to.x - from.x);
    const [x, y] = [RADIUS.vote * Math.cos(angle), RADIUS.vote * Math.sin(angle)];
    const mark = draw("g", layer, { class: isGranted ? "vote yes" : "vote no", transform: `translate(${x} ${y})` });
    draw("circle", mark, { r: 9 });
    draw("text", mark, { class: "sign" }, isGranted ? "✓" : "✗");
    draw("title", mark, {}, `S${voter} ${isGranted ? "votes for" : "refuses"} S${candidate}`);
  }

  makeMessage(message) {
    const group = draw("g", this.messageLayer, { class: `message ${message.looks}`, tabindex: 0, role: "button" });
    const sign = { question: "?", yes: "✓", no: "✗", entry: message.entry, client: "c" }[message.looks];
    draw("circle", group, { class: "grip", r: 16 });
    if (message.looks === "entry") draw("rect", group, { class: "dot", x: -9, y: -9, width: 18, height: 18, rx: 3 });
    else draw("circle", group, { class: "dot", r: sign ? 9 : message.looks === "heartbeat" ? 4 : 6 });
    if (sign) draw("text", group, { class: "sign" }, sign);
    draw("title", group, {}, message.text);
    onPress(group, () => this.select({ message: message.number }));
    return group;
  }

  // Position the messages and election timers for a time.
  move(now) {
    for (const { element, message } of this.messages.values()) {
      const elapsed = Math.max(0, Math.min(1, (now - message.since) / (message.until - message.since)));
      const progress = message.share + (1 - message.share) * elapsed;
      const [from, to] = this.endpoints(message);
      const length = Math.hypot(to.x - from.x, to.y - from.y);
      const [along, across] = [(to.x - from.x) / length, (to.y - from.y) / length];
      const distance = RADIUS.timer + progress * (length - 2 * RADIUS.timer); // from rim to rim
      const x = from.x + along * distance - across * LANE_OFFSET;
      const y = from.y + across * distance + along * LANE_OFFSET;
      element.setAttribute("transform", `translate(${x} ${y})`);
      element.classList.toggle("gone", now < message.since || (message.isLost && progress > LOST_AT));
    }
    this.timers.forEach((timer, at) => {
      const remaining = timer ? Math.max(0, Math.min(1, (timer[0] - now) / timer[1])) : 0;
      this.nodes[at].timer.setAttribute("stroke-dasharray", `${remaining} 1`);
    });
  }

  // A client is outside the ring, next to the replica that it contacts.
  endpoints({ from, to }) {
    return [from ? this.at(from) : this.at(to, RADIUS.client), to ? this.at(to) : this.at(from, RADIUS.client)];
  }
}

// A message can move away between press and release, so this reacts to the press.
function onPress(element, act) {
  element.addEventListener("pointerdown", act);
  element.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    act();
  });
}

function votersOf(leader, state) {
  const hasVoted = (replica) => replica.votedFor === leader.name && replica.term === leader.term;
  return state.replicas.flatMap((replica, at) => (hasVoted(replica) ? [[at + 1, true]] : []));
}
