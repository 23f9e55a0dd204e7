// Draws what nodes have learned, against time, local steps or bytes. A dashed line is what a node would have learned alone.
//
// A few nodes have colors and their names at the end of their lines. Of many the lines are thin, with their mean above them.

import { change, element, keep, measure, write } from "./drawing.js";
import { count, duration, number, percent, shortName, size, ticks } from "./format.js";
import { COLORS } from "./store.js";

const POINTS_DRAWN = 400; // of a line: as many as there are pixels for
const MEAN_STEPS = 200;
const NAME_MARGIN = 10; // pixels between the plot and its labels
const SECONDS = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 28800, 86400, 172800, 604800];
const AXES = { time: duration, steps: count, bytes: size };

export class Curves {
  reading = ""; // what the lines say where the pointer is
  #pointer = null;

  constructor(svg, onMove) {
    this.svg = svg;
    for (const kind of ["pointermove", "pointerdown", "pointerleave"]) {
      svg.addEventListener(kind, ({ clientX }) => {
        this.#pointer = kind === "pointerleave" ? null : clientX - svg.getBoundingClientRect().left;
        onMove();
      });
    }
    this.layers = ["grid", "alone", "lines", "mean", "moment", "names", "axis"].map((name) =>
      svg.appendChild(element("g", { class: name })),
    );
  }

  // `series`: [{id, name, color, points}]; `share`: the metric may be one; `until`: the moment of a simulation that is shown, as a
  // place on each axis. The lines end at that moment, but the axes keep the whole run's range.
  draw(series, { metric, against, share, chosen, until, origin }) {
    const [width, height] = measure(this.svg);
    if (!width) return;
    const few = series.length <= COLORS;
    const shown = (points) => (until ? points.filter((point) => point.time <= until.time) : points);
    const lines = series.map((item) => ({ ...item, line: this.#line(shown(item.points), metric, against, origin) }));
    const alones = few ? lines.map((item) => ({ ...item, line: this.#line(item.points, metric, against, origin, true) })) : [];
    const all = [...series.flatMap((item) => this.#line(item.points, metric, against, origin)), ...alones.flatMap((item) => item.line)];
    const [xLow, xHigh] = limits(all.map(([x]) => x), 1);
    let [yLow, yHigh] = limits(all.map(([, y]) => y), 0.01);
    share &&= yHigh <= 1.01;
    if (share) [yLow, yHigh] = [Math.min(yLow, 0.9), 1];
    const named = few ? lines.filter((item) => item.line.length) : [];
    const namesWidth = this.#writeNames(named, { share, wide: width > 480 });
    const box = { left: 50, top: 12, right: width - namesWidth - NAME_MARGIN, bottom: height - 28 };
    const yMarks = ticks(yLow, yHigh, 5);
    const low = Math.min(yLow, yMarks[0]);
    const x = (value) => box.left + ((value - xLow) / (xHigh - xLow)) * (box.right - box.left);
    const y = (value) => box.bottom - ((value - low) / (yHigh - low)) * (box.bottom - box.top);
    this.#grid(yMarks, marksOf(against, xLow, xHigh, (box.right - box.left) / 100), { x, y, box, width, share, against });
    const [, alone, drawn, means, moment] = this.layers;
    // "h0" and the round line cap make a single point visible.
    const path = (line) => (line.length ? `M${line.map(([a, b]) => `${x(a).toFixed(1)} ${y(b).toFixed(1)}`).join("L")}h0` : "");
    const draw = (layer, which) =>
      keep(layer, which, (item) => item.id, () => element("path"), (item, { line, color, id }) =>
        change(item, { d: path(line), class: `c${color ?? "x"}${id === chosen ? " chosen" : ""}` }));
    draw(alone, alones);
    draw(drawn, lines);
    const xShown = Math.max(xLow, ...lines.map((item) => item.line.at(-1)?.[0] ?? xLow));
    keep(means, few ? [] : [mean(lines.map((item) => item.line), xLow, xShown)], () => "mean", () => element("path"), (item, line) =>
      change(item, { d: path(line) }));
    const inside = this.#pointer != null && this.#pointer >= box.left && this.#pointer <= box.right;
    const pointed = inside ? xLow + ((this.#pointer - box.left) / (box.right - box.left)) * (xHigh - xLow) : null;
    this.reading = inside ? this.#read(lines, pointed, against, share) : "";
    const moments = { until: until && Math.max(xLow, Math.min(until[against], xHigh)), pointed };
    keep(moment, Object.keys(moments).filter((name) => moments[name] != null), (name) => name, () => element("line"), (item, name) =>
      change(item, { x1: x(moments[name]), x2: x(moments[name]), y1: box.top, y2: box.bottom, class: name }));
    this.#placeNames(named, { y, box });
    change(this.svg, { "aria-label": this.#words(lines, metric, share) });
  }

  #read(lines, place, against, share) {
    const values = lines
      .map((item) => ({ name: item.name, value: item.line.findLast(([x]) => x <= place)?.[1] }))
      .filter((item) => item.value != null);
    const describe = (value) => (share ? percent(value) : number(value));
    if (!values.length) return "";
    const sum = values.reduce((total, item) => total + item.value, 0);
    const label = values.length <= COLORS ? values.map((item) => `${item.name} ${describe(item.value)}`).join(", ") : `mean ${describe(sum / values.length)}`;
    return `At ${AXES[against](place)}: ${label}`;
  }

  #line(points, metric, against, origin, alone = false) {
    const line = [];
    const every = Math.max(1, Math.ceil(points.length / POINTS_DRAWN));
    points.forEach((point, index) => {
      const value = (alone ? point.alone : point.values)[metric];
      const place = against === "time" ? point.time - origin : point[against];
      if (value != null && place != null && (index % every === 0 || index === points.length - 1)) line.push([place, value]);
    });
    return line;
  }

  #grid(yMarks, xMarks, { x, y, box, width, share, against }) {
    const [grid, , , , , , axis] = this.layers;
    keep(grid, yMarks, (value) => value.toFixed(6), () => element("line"), (line, value) =>
      change(line, { x1: box.left, x2: box.right, y1: y(value), y2: y(value) }));
    const step = yMarks.length > 1 ? yMarks[1] - yMarks[0] : 0.01;
    const digits = Math.max(0, Math.ceil(-Math.log10(step) - 1e-6));
    const labels = [
      ...yMarks.map((value) => ({ key: `y${value.toFixed(6)}`, x: box.left - 8, y: y(value) + 4, anchor: "end",
        text: share ? percent(value, Math.max(0, digits - 2)) : number(value, digits) })),
      ...xMarks.map((value) => ({ key: `x${value}`, x: x(value), y: box.bottom + 20, anchor: x(value) > width - 36 ? "end" : "middle", text: AXES[against](value) })),
    ];
    keep(axis, labels, (item) => item.key, () => element("text"), (text, item) => {
      change(text, { x: item.x, y: item.y, "text-anchor": item.anchor });
      write(text, item.text);
    });
  }

  // Returns the width of the longest label, which depends on the viewer's fonts.
  #writeNames(lines, { share, wide }) {
    const [, , , , , names] = this.layers;
    keep(names, lines, (item) => item.id, () => element("text"), (text, item) => {
      const [, value] = item.line.at(-1);
      change(text, { class: `c${item.color ?? "x"}` });
      write(text, `${share ? percent(value) : number(value)}${wide ? ` ${shortName(item.name)}` : ""}`);
    });
    return Math.max(0, ...[...names.children].map((text) => Math.ceil(text.getComputedTextLength())));
  }

  // At the ends of the lines, pushed apart where they would cover each other.
  #placeNames(lines, { y, box }) {
    const [, , , , , names] = this.layers;
    const placed = lines
      .map((item, index) => ({ text: names.children[index], at: y(item.line.at(-1)[1]) }))
      .sort((item, other) => item.at - other.at);
    const gap = 17;
    placed.forEach((item, index) => (item.at = Math.max(item.at, index ? placed[index - 1].at + gap : box.top + 4)));
    for (let index = placed.length - 1; index >= 0; index--) {
      const below = index === placed.length - 1 ? box.bottom : placed[index + 1].at - gap;
      placed[index].at = Math.min(placed[index].at, below);
    }
    for (const { text, at } of placed) change(text, { x: box.right + NAME_MARGIN, y: at + 4 });
  }

  #words(lines, metric, share) {
    const last = lines.filter((item) => item.line.length).map((item) => [item.name, item.line.at(-1)[1]]);
    if (!last.length) return `${metric}: nothing measured yet`;
    const describe = (value) => (share ? percent(value) : number(value));
    if (last.length <= COLORS) return `${metric}: ${last.map(([name, value]) => `${name} ${describe(value)}`).join(", ")}`;
    const values = last.map(([, value]) => value);
    return `${metric} of ${last.length} nodes, from ${describe(Math.min(...values))} to ${describe(Math.max(...values))}`;
  }
}

function limits(values, least) {
  if (!values.length) return [0, least];
  const [low, high] = [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))];
  return [low, Math.max(high, low + least)];
}

function marksOf(against, low, high, wanted) {
  if (against !== "time") return ticks(low, high, wanted);
  const step = SECONDS.find((item) => (high - low) / item <= wanted) ?? SECONDS.at(-1);
  return Array.from({ length: Math.floor((high - low) / step) + 1 }, (_, index) => low + index * step);
}

// The mean of lines that were measured at different places: each counts from its first point on, and with its last one afterwards.
function mean(lines, low, high) {
  const next = lines.map(() => 0); // the first point behind x
  const points = [];
  for (let step = 0; step <= MEAN_STEPS; step++) {
    const x = low + ((high - low) * step) / MEAN_STEPS;
    let [sum, many] = [0, 0];
    lines.forEach((line, index) => {
      while (next[index] < line.length && line[next[index]][0] <= x) next[index]++;
      if (!next[index]) return;
      const [x1, y1] = line[next[index] - 1];
      const [x2, y2] = line[next[index]] ?? [x1 + 1, y1];
      sum += y1 + ((y2 - y1) * (x - x1)) / (x2 - x1);
      many++;
    });
    if (many) points.push([x, sum / many]);
  }
  return points;
}
