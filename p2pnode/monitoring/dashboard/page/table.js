// The nodes as a table, with everything that the graph shows, and more. Choosing a node by its name has everything shown from there:
// its links, and what moved over them.

import { keep, write } from "./drawing.js";
import { count, duration, figure, number, percent, size, UNKNOWN } from "./format.js";

// A column's name, its text for a node, and, if it isn't always shown, whether this node is a reason to show it.
const COLUMNS = [
  ["Node", () => ""],
  ["Value", (node) => (node.share === false ? number(node.value) : percent(node.value)), (node) => node.value != null],
  ["Alone", (node) => (node.share === false ? number(node.alone) : percent(node.alone)), (node) => node.alone],
  ["Validation loss", (node) => figure(node.test_loss), (node) => node.value == null && node.test_loss != null],
  ["Training loss", (node) => figure(node.train_loss), (node) => node.train_loss],
  ["Stride", (node) => figure(node.stride), (node) => node.stride],
  ["Dropped rounds", (node) => count(node.dropped_rounds), (node) => node.dropped_rounds],
  ["Steps", (node) => count(node.steps), (node) => node.steps],
  ["Plan", (node) => (node.plan ? `${percent(node.steps / node.plan, 0)} of ${count(node.plan)}` : UNKNOWN), (node) => node.plan],
  ["Merges", (node) => (node.merges_refused ? `${count(node.merges)}, ${count(node.merges_refused)} refused` : count(node.merges)), (node) => node.merges],
  ["Aggregates", (node) => (node.aggregates == null ? UNKNOWN : `${count(node.aggregates)} members`), (node) => node.aggregates != null],
  ["Links", (node) => node.links.label, (node) => node.links.label],
  ["Round trip", (node) => (node.links.ms == null ? UNKNOWN : `${node.links.ms.toFixed(node.links.ms < 10 ? 1 : 0)}\u202fms`), (node) => node.links.ms],
  ["Traffic", (node) => size(node.links.bytes), (node) => node.links.bytes],
  ["Privacy", (node) => node.privacy ?? UNKNOWN, (node) => node.privacy],
  ["Version", (node) => node.version ?? UNKNOWN, (node, first) => node.version !== first.version],
  ["State", state, (node) => node.state],
];

function state({ state, phrase, ago }) {
  if (state === "online" && ago != null) return `reported ${duration(ago)} ago`;
  return phrase ?? state ?? UNKNOWN;
}

// A node's link to `chosen`, or all of its links if no node is chosen.
function linksOf(node, frame, chosen) {
  const other = chosen && chosen !== node.id ? chosen : null;
  const links = frame.links.filter(({ ends }) => ends.includes(node.id) && (!other || ends.includes(other)));
  const trips = links.map((link) => link.ms).filter((ms) => ms != null);
  const moved = links.map((link) => link.bytes).filter((bytes) => bytes != null);
  const relayed = links.filter((link) => link.via === "relayed").length;
  const label = other ? (links.length ? (links[0].via ?? "linked") : UNKNOWN) : `${links.length}${relayed ? `, ${relayed} relayed` : ""}`;
  const sum = (values) => values.reduce((item, more) => item + more, 0);
  const mean = (values) => (values.length ? sum(values) / values.length : null);
  return { label, ms: mean(trips), bytes: moved.length ? sum(moved) : null };
}

export function drawTable({ columns, rows }, frame, chosen, metric, onChoose) {
  const nodes = frame.nodes.map((node) => ({ ...node, links: linksOf(node, frame, chosen) }));
  const shown = COLUMNS.filter(([, , known]) => !known || nodes.some((node) => known(node, nodes[0])));
  const heads = shown.map(([name]) => (name === "Value" ? metric : name));
  keep(columns, heads, (name) => name, () => Object.assign(document.createElement("th"), { scope: "col" }), (cell, name) => {
    cell.textContent = name[0].toUpperCase() + name.slice(1);
  });
  const make = (node) => {
    const row = document.createElement("tr");
    const head = Object.assign(document.createElement("th"), { scope: "row" });
    const button = Object.assign(document.createElement("button"), { type: "button" });
    button.addEventListener("click", () => onChoose(node.id));
    head.append(button);
    row.append(head);
    return row;
  };
  keep(rows, nodes, (node) => node.id, make, (row, node) => {
    const [button] = row.firstChild.children;
    if (button.textContent !== node.name) button.textContent = node.name ?? node.id.slice(-8);
    button.className = `c${node.color ?? "x"}`;
    button.setAttribute("aria-pressed", node.id === chosen);
    row.classList.toggle("down", Boolean(node.down));
    while (row.children.length > shown.length) row.lastChild.remove();
    while (row.children.length < shown.length) row.append(document.createElement("td"));
    shown.slice(1).forEach(([, describe], index) => {
      const cell = row.children[index + 1];
      const text = describe(node);
      write(cell, text);
    });
  });
}
