// Draws the scale: one line on which every node stands where its model is, as on a surveyor's staff. Above it the nodes, below it what
// each would have come to alone; the long mark is their mean.

import { change, element, keep, measure } from "./drawing.js";
import { number, percent, ticks } from "./format.js";

const EDGE = 14;

export class Scale {
  constructor(svg) {
    this.svg = svg;
    this.layers = ["marks", "numbers", "alone", "nodes", "mean"].map((name) => svg.appendChild(element("g", { class: name })));
  }

  // `values`: [{id, value, alone, color}]; `share`: they go from 0 to 1.
  draw(values, mean, share, chosen) {
    const [width] = measure(this.svg);
    if (!width) return;
    const known = values.flatMap(({ value, alone }) => [value, alone]).filter((value) => value != null);
    const top = share ? 1 : (ticks(0, Math.max(...known, 1e-9) * 1.1, 5).at(-1) || 1) * 1.2;
    const x = (value) => EDGE + (value / top) * (width - 2 * EDGE);
    const wide = ticks(0, top, width > 600 ? 10 : 5);
    const fine = ticks(0, top, width > 600 ? 100 : 25);
    const line = 34;
    const isWide = (value) => wide.some((item) => Math.abs(item - value) < top * 1e-6);
    const isHalf = (value) => Math.abs((value / (wide[1] - wide[0])) % 1) - 0.5 < 1e-6 && Math.abs(((value / (wide[1] - wide[0])) % 1) - 0.5) < 1e-6;
    const [marks, numbers, alones, nodes, means] = this.layers;
    keep(marks, fine, (value) => value.toFixed(9), () => element("line"), (mark, value) => {
      const length = isWide(value) ? 13 : isHalf(value) ? 9 : 5;
      change(mark, { x1: x(value), x2: x(value), y1: line, y2: line + length });
    });
    keep(numbers, wide, (value) => value.toFixed(9), () => element("text"), (text, value) => {
      change(text, { x: x(value), y: line + 27 });
      text.textContent = share ? Math.round(100 * value) : number(value, top > 3 ? 1 : 2);
    });
    const needle = (id, at, up) => (up ? `M${x(at)} ${line - 1}l-4.5 -10h9z` : `M${x(at)} ${line + 15}v-14`);
    const placed = (key) => values.filter((item) => item[key] != null);
    keep(alones, placed("alone"), (item) => item.id, () => element("path"), (path, item) =>
      change(path, { d: needle(item.id, item.alone, false), class: `c${item.color ?? "x"}` }));
    keep(nodes, placed("value"), (item) => item.id, () => element("path"), (path, item) =>
      change(path, { d: needle(item.id, item.value, true), class: `c${item.color ?? "x"}${item.id === chosen ? " chosen" : ""}` }));
    keep(means, mean == null ? [] : [mean], () => "mean", () => element("line"), (mark) =>
      change(mark, { x1: x(mean), x2: x(mean), y1: 6, y2: line + 13 }));
    const describe = (value) => (share ? percent(value) : number(value));
    change(this.svg, { "aria-label": `Mean ${describe(mean)}; from ${describe(Math.min(...known))} to ${describe(Math.max(...known))}` });
  }
}
