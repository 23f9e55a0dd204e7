// Draws who is connected with whom: from two nodes to some hundreds, each at a place of its own that it keeps.
//
// Up to a dozen stand on a ring. More fill a disc like the seeds of a sunflower (Vogel 1979), which gives each the same room; then
// neighbors are brought together by swapping places, always in the same order, so the same swarm is drawn the same way. Places
// change only when nodes come or go, or a partition begins.

import { change, element, keep, measure, write } from "./drawing.js";
import { percent, shortName } from "./format.js";

const RING_MAX = 12;
const GOLDEN = Math.PI * (3 - Math.sqrt(5));
const SWAPS = 60; // tries for each node
const [DIAL_MAX, DOT_MAX] = [34, 8]; // pixels
const TRIPS_MAX = 8; // round trips written beside links
const DIALS_MAX = 40; // above it a node is a dot, the darker the better its model
const NAME_GAP = 54; // pixels between neighbors; with less only the chosen one and its neighbors are named
const calm = matchMedia("(prefers-reduced-motion: reduce)");

// Places in a disc of radius 1, the first on top.
function seats(many) {
  if (many === 1) return [[0, 0]];
  if (many <= RING_MAX) {
    const turn = many === 2 ? Math.PI : -Math.PI / 2;
    return Array.from({ length: many }, (_, index) => {
      const angle = turn + (2 * Math.PI * index) / many;
      return [Math.cos(angle), Math.sin(angle)];
    });
  }
  return Array.from({ length: many }, (_, index) => {
    const radius = Math.sqrt((index + 0.5) / many);
    return [radius * Math.cos(index * GOLDEN), radius * Math.sin(index * GOLDEN)];
  });
}

// Swaps places as long as links get shorter. `side`: nodes of different sides stay apart.
export function arrange(ids, links, side) {
  const places = seats(ids.length);
  if (side) {
    places.sort((first, other) => first[0] - other[0]);
    ids = [...ids].sort((first, other) => side(first) - side(other));
  }
  const place = new Map(ids.map((id, index) => [id, places[index]]));
  if (ids.length <= RING_MAX) return place;
  const near = new Map(ids.map((id) => [id, []]));
  for (const [first, other] of links) {
    near.get(first)?.push(other);
    near.get(other)?.push(first);
  }
  const length = (id, [x, y], but) => {
    let sum = 0;
    for (const other of near.get(id)) {
      if (other === but || !place.has(other)) continue;
      const [a, b] = place.get(other);
      sum += (x - a) ** 2 + (y - b) ** 2;
    }
    return sum;
  };
  let seed = 1;
  const draw = () => (seed = (seed * 48271) % 2147483647) % ids.length; // Lehmer's generator
  for (let turn = SWAPS * ids.length; turn > 0; turn--) {
    const [first, other] = [ids[draw()], ids[draw()]];
    if (first === other || (side && side(first) !== side(other))) continue;
    const [here, there] = [place.get(first), place.get(other)];
    const before = length(first, here, other) + length(other, there, first);
    if (length(first, there, other) + length(other, here, first) < before) {
      place.set(first, there);
      place.set(other, here);
    }
  }
  return place;
}

export class Graph {
  #key = "";
  #places = new Map();

  constructor(svg, onChoose) {
    this.svg = svg;
    this.onChoose = onChoose;
    this.layers = Object.fromEntries(
      ["rift", "links", "pulses", "nodes", "trips"].map((name) => [name, svg.appendChild(element("g", { class: name }))]),
    );
  }

  draw(frame, chosen) {
    const nodes = frame.nodes;
    const many = nodes.length;
    change(this.svg, {
      "data-pair": many <= 2 ? "yes" : null,
      "data-many": many > DIALS_MAX ? "yes" : null,
      "data-chosen": chosen ? "yes" : null,
    });
    const [width, height] = measure(this.svg);
    if (!width || !many) return;
    const ends = frame.links.map((link) => link.ends);
    const sided = nodes.some((node) => node.side != null);
    const sides = new Map(nodes.map((node) => [node.id, node.side ?? 0]));
    const key = nodes.map((node) => `${node.id}${sided ? sides.get(node.id) : ""}`).join();
    if (key !== this.#key) {
      this.#places = arrange(nodes.map((node) => node.id), ends, sided ? (id) => sides.get(id) : null);
      this.#key = key;
    }
    const short = (many <= 2 ? width : Math.min(width, height)) / 2 - 30;
    const gap = many <= RING_MAX ? 0.7 * short : short * Math.sqrt(Math.PI / many); // between neighbors, about
    const dialed = many <= DIALS_MAX;
    const radius = Math.max(3, Math.min(dialed ? DIAL_MAX : DOT_MAX, 0.27 * gap));
    const named = dialed && gap > NAME_GAP;
    const half = [width / 2 - radius - (named ? 26 : 6), height / 2 - radius - (named ? 24 : 6)];
    const reach = many > 2 && many <= RING_MAX ? [Math.min(half[0], half[1] * 1.25), half[1]] : half;
    const at = (id) => {
      const [x, y] = this.#places.get(id) ?? [0, 0];
      const apart = sided && frame.split ? (sides.get(id) ? 0.06 : -0.06) : 0;
      return [width / 2 + (x * (1 - Math.abs(apart)) + apart) * reach[0], height / 2 + y * reach[1]];
    };
    this.at = at;
    this.radius = radius;
    const neighbors = new Set(ends.filter((pair) => pair.includes(chosen)).flat());
    this.#drawRift(frame.split, [width, height]);
    this.#drawLinks(frame.links, at, chosen);
    this.#drawTrips(frame.links.filter((link) => link.ends.includes(chosen) && link.ms != null), at, chosen);
    this.#drawNodes(nodes, at, { radius, dialed, named, chosen, neighbors });
  }

  #drawRift(split, [width, height]) {
    keep(this.layers.rift, split ? [split] : [], () => "rift", () => element("path"), (path) => {
      const steps = Array.from({ length: 13 }, (_, index) => [width / 2 + (index % 2 ? 5 : -5), 10 + ((height - 20) * index) / 12]);
      change(path, { d: `M${steps.map((step) => step.join(" ")).join("L")}` });
    });
  }

  #drawLinks(links, at, chosen) {
    keep(this.layers.links, links, (link) => link.ends.join(), () => element("line"), (line, link) => {
      const [[x1, y1], [x2, y2]] = link.ends.map(at);
      const kind = [link.via, link.cut ? "cut" : "", link.ends.includes(chosen) ? "near" : ""].filter(Boolean).join(" ");
      change(line, { x1, y1, x2, y2, class: kind || null });
    });
  }

  // How far the others are from the chosen node, beside its links.
  #drawTrips(links, at, chosen) {
    keep(this.layers.trips, links.length <= TRIPS_MAX ? links : [], (link) => link.ends.join(), () => element("text"), (text, link) => {
      const [near, far] = link.ends[0] === chosen ? link.ends.map(at) : link.ends.map(at).reverse();
      const [x, y] = [far[0] - near[0], far[1] - near[1]];
      const side = (y > 0 ? 1 : -1) * (7 / Math.hypot(x, y)); // to the right of the line, whatever its direction
      const flat = Math.abs(y) < Math.abs(x) / 3;
      change(text, {
        x: near[0] + 0.5 * x + side * y,
        y: near[1] + 0.5 * y + (flat ? -7 : 4 - side * x),
        "text-anchor": flat ? "middle" : "start",
      });
      write(text, `${link.ms.toFixed(link.ms < 10 ? 1 : 0)} ms`);
    });
  }

  #drawNodes(nodes, at, { radius, dialed, named, chosen, neighbors }) {
    const make = (node) => {
      const group = element("g", { role: "button" });
      group.append(element("circle", { class: "face" }), element("path", { class: "dial" }), element("text"), element("text", { class: "value" }));
      const choose = () => this.onChoose(node.id);
      group.addEventListener("click", choose);
      group.addEventListener("keydown", (event) => {
        if (event.key === "Enter" || event.key === " ") {
          event.preventDefault();
          choose();
        }
        const next = { ArrowRight: "nextSibling", ArrowDown: "nextSibling", ArrowLeft: "previousSibling", ArrowUp: "previousSibling" };
        const other = group[next[event.key]];
        if (other) {
          event.preventDefault();
          other.focus();
        }
      });
      return group;
    };
    keep(this.layers.nodes, nodes, (node) => node.id, make, (group, node) => {
      const [x, y] = at(node.id);
      const [face, dial, label, value] = group.children;
      const part = node.value == null || node.share === false ? 0 : node.value; // only a share can fill a dial
      const shown = named || node.id === chosen || neighbors.has(node.id);
      group.style.transform = `translate(${x.toFixed(1)}px, ${y.toFixed(1)}px)`;
      group.style.setProperty("--part", Math.max(0, Math.min(1, part)).toFixed(2));
      const labels = [node.name, node.share === false || node.value == null ? "" : percent(node.value), node.state ?? ""];
      change(group, {
        class: [`c${node.color ?? "x"}`, node.down ? "down" : "", node.attacker ? "attacker" : "", node.own ? "own" : ""].join(" ").trim(),
        tabindex: node.id === (chosen ?? nodes[0].id) ? 0 : -1, // one stop for all; arrows go from node to node
        "aria-pressed": node.id === chosen,
        "aria-label": labels.filter(Boolean).join(", "),
      });
      change(face, { r: radius, "fill-opacity": dialed ? null : (0.15 + 0.85 * part ** 2).toFixed(2) });
      change(dial, { d: dialed ? arc(radius - 2.5, part) : "" });
      change(label, { y: radius + 17 });
      change(value, { y: radius * 0.3 });
      value.style.fontSize = `${(radius * 0.86).toFixed(1)}px`;
      write(label, shown ? shortName(node.name) : "");
      write(value, radius > 15 && part ? Math.round(100 * part) : "");
    });
  }

  // A merge: what others have learned travels along the links to `id`.
  pulse(id, from) {
    if (!this.at || document.hidden) return;
    for (const other of from.slice(0, 8)) {
      const [start, end] = [this.at(other), this.at(id)];
      const dot = this.layers.pulses.appendChild(element("circle", { r: Math.max(2.5, this.radius / 5) }));
      const moves = calm.matches ? [end, end] : [start, end];
      dot
        .animate(moves.map(([x, y]) => ({ transform: `translate(${x}px, ${y}px)` })), { duration: 900, easing: "ease-in-out" })
        .finished.finally(() => dot.remove());
    }
  }
}

function arc(radius, part) {
  if (part <= 0) return "";
  const angle = 2 * Math.PI * Math.min(part, 0.9999) - Math.PI / 2;
  const end = [radius * Math.cos(angle), radius * Math.sin(angle)].map((value) => value.toFixed(2)).join(" ");
  return `M0 ${-radius}A${radius} ${radius} 0 ${part > 0.5 ? 1 : 0} 1 ${end}`;
}
