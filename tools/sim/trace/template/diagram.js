// The lanes: lines in the colour of their term, arrows for messages, bars for clients' calls.

const LANE_WIDTHS = { most: 90, least: 11 };
const LANES_SHARE = 0.27; // of the width, if the lanes have room there
const LANES_SHARE_MAX = 0.42;
const WIDTHS = { leader: 7, candidate: 3, "pre-candidate": 3, follower: 3 };
const DASHES = { candidate: [6, 3], "pre-candidate": [2, 3] };

// The colours of page.css, cached until the colour scheme changes: a lookup costs more than drawing a line.
const COLOURS = ["muted", "accent", "text", "bad", "back", "term-text", "term-light"];
const colours = {};

function readColours() {
  const style = getComputedStyle(document.documentElement);
  for (const name of COLOURS) colours[name] = style.getPropertyValue(`--${name}`).trim();
}

const colourOfTerm = (term) => `hsl(${(term * 137.5 + 200) % 360} 62% ${colours["term-light"]})`;

class Diagram {
  constructor(canvas, layout, width) {
    this.canvas = canvas;
    this.layout = layout;
    const widthFor = (share) => (width * share) / layout.lanes.length;
    const wished = Math.max(LANE_WIDTHS.least, Math.min(LANE_WIDTHS.most, widthFor(LANES_SHARE)));
    this.laneWidth = Math.min(wished, widthFor(LANES_SHARE_MAX));
    this.width = this.laneWidth * layout.lanes.length + 8;
  }

  x(lane) {
    return (this.layout.columns.get(lane) + 0.5) * this.laneWidth + 4;
  }

  y(place) {
    return this.layout.y(place) - this.top;
  }

  // Draw from one row to another; `selected` is the event under the cursor.
  draw(first, last, selected) {
    this.top = this.layout.tops[first];
    const height = this.layout.tops[last] - this.top;
    const scale = window.devicePixelRatio || 1;
    this.canvas.width = this.width * scale;
    this.canvas.height = height * scale;
    Object.assign(this.canvas.style, { top: `${this.top}px`, width: `${this.width}px`, height: `${height}px` });
    this.pen = this.canvas.getContext("2d");
    this.pen.scale(scale, scale);
    for (const lane of this.layout.lanes) {
      if (lane.isReplica) this.drawReplica(lane, first, last);
    }
    this.drawCalls(first, last);
    for (const arrow of this.layout.arrowsBetween(first, last)) this.drawArrow(arrow, selected);
    for (const event of this.layout.rows.slice(first, last)) this.drawEvent(event, selected);
  }

  line(x1, y1, x2, y2, colour, width, dashes = []) {
    const pen = this.pen;
    pen.strokeStyle = colour;
    pen.lineWidth = width;
    pen.setLineDash(dashes);
    pen.beginPath();
    pen.moveTo(x1, y1);
    pen.lineTo(x2, y2);
    pen.stroke();
    pen.setLineDash([]);
  }

  drawReplica(lane, first, last) {
    const states = statesOf[lane.number];
    let at = Math.max(0, firstPlace(states.length, (place) => states[place].place > first) - 1);
    const x = this.x(lane);
    for (; at < states.length && states[at].place < last; at++) {
      const [before, state, next] = [states[at - 1], states[at], states[at + 1]];
      const [begin, end] = [this.y(state.place), this.y(next ? next.place : last)];
      if (state.role !== "down") {
        this.line(x, begin, x, end, colourOfTerm(state.term), WIDTHS[state.role], DASHES[state.role]);
      }
      if (state.role !== "down" && before?.term !== state.term) this.label(x, begin, state.term);
    }
  }

  // The term number, where a term starts.
  label(x, y, term) {
    const pen = this.pen;
    const text = String(term);
    const width = Math.max(13, 7 * text.length + 5);
    pen.fillStyle = colourOfTerm(term);
    pen.fillRect(x - width / 2, y - 7, width, 14);
    pen.fillStyle = colours["term-text"];
    pen.font = "bold 10px system-ui, sans-serif";
    pen.textAlign = "center";
    pen.textBaseline = "middle";
    pen.fillText(text, x, y + 0.5);
  }

  drawCalls(first, last) {
    for (const call of calls) {
      if (call.from >= last || call.to <= first) continue;
      const x = this.x(call.lane);
      this.line(x, this.y(call.from), x, this.y(call.to), colours.muted, 4, call.isAnswered ? [] : [3, 3]);
    }
  }

  drawArrow(arrow, selected) {
    const [x1, y1, x2] = [this.x(arrow.sent.lane), this.y(this.layout.places[arrow.sent.number]), this.x(arrow.to)];
    const isSelected = selected && (selected === arrow.sent || arrow.arrivals.includes(selected.number));
    const colour = isSelected ? colours.accent : colours.muted;
    const width = isSelected ? 2.5 : 1;
    if (!arrow.arrivals.length) {
      const [x, y] = [x1 + (x2 - x1) * 0.6, y1 + ROW_HEIGHT * 0.4];
      this.line(x1, y1, x, y, colour, width, [3, 2]);
      this.cross(x, y, 3);
    }
    for (const arrival of arrow.arrivals) {
      const y2 = this.y(this.layout.places[arrival]);
      this.line(x1, y1, x2, y2, colour, width);
      this.head(x1, y1, x2, y2, colour);
    }
  }

  head(x1, y1, x2, y2, colour) {
    const angle = Math.atan2(y2 - y1, x2 - x1);
    const pen = this.pen;
    pen.fillStyle = colour;
    pen.beginPath();
    pen.moveTo(x2, y2);
    for (const side of [-0.45, 0.45]) pen.lineTo(x2 - 7 * Math.cos(angle + side), y2 - 7 * Math.sin(angle + side));
    pen.fill();
  }

  cross(x, y, size) {
    this.line(x - size, y - size, x + size, y + size, colours.bad, 2);
    this.line(x - size, y + size, x + size, y - size, colours.bad, 2);
  }

  // A dot where something happens, a cross for a fault, and a sign like "no entry" for what a rule forbids.
  drawEvent(event, selected) {
    if (!event.lane || TRAFFIC.has(event.kind)) return;
    const [x, y] = [this.x(event.lane), this.y(this.layout.places[event.number])];
    if (event.kind === "fault") {
      this.cross(x, y, 5);
      return;
    }
    const pen = this.pen;
    pen.fillStyle = event === selected ? colours.accent : colours.back;
    pen.strokeStyle = colours.text;
    pen.lineWidth = 1.5;
    pen.beginPath();
    pen.arc(x, y, event.kind === "wait" ? 6 : isImportant(event) ? 4.5 : 2.5, 0, 2 * Math.PI);
    pen.fill();
    pen.stroke();
    if (event.kind === "wait") this.line(x - 3.5, y, x + 3.5, y, colours.text, 2.5);
  }
}
