// The shared model's metrics on each member's validation data, and on all of it together.

import { keep, write } from "./drawing.js";
import { count, number, percent, UNKNOWN } from "./format.js";

const METRICS = [
  ["loss", "Loss", number],
  ["accuracy", "Accuracy", percent],
  ["f1", "F1", number],
  ["auc", "AUC", number],
  ["rmse", "RMSE", number],
  ["mae", "MAE", number],
];

function remark(member) {
  if (!member.is_pooled) return "not pooled";
  if (member.evaluates_only) return "evaluates only";
  return member.has_plateaued ? "on a plateau" : "";
}

function drawCells(row, texts, make) {
  keep(row, texts.map((text, index) => ({ text, index })), ({ index }) => index, ({ index }) => make(index), (cell, { text }) => write(cell, text));
}

const header = (scope) => Object.assign(document.createElement("th"), { scope });

export function drawEvaluation({ section, columns, rows, note }, evaluation) {
  section.hidden = !evaluation;
  if (!evaluation) return;
  const { members, pooled, caveat } = evaluation;
  const shown = METRICS.filter(([key]) => [...members, pooled].some((item) => item?.metrics[key] != null));
  const figures = (item) => [count(item.count), ...shown.map(([key, , format]) => format(item.metrics[key]))];
  const byName = [...members].sort((item, other) => item.name.localeCompare(other.name, "en", { numeric: true }));
  const lines = byName.map((member) => ({ id: member.id, texts: [member.name, ...figures(member), member.model.slice(0, 8) || UNKNOWN, remark(member)] }));
  if (pooled) lines.push({ id: "pooled", texts: ["Pooled", ...figures(pooled), pooled.is_exact ? "the same" : "mixed", ""] });
  drawCells(columns, ["Member", "Samples", ...shown.map(([, name]) => name), "Model", "Note"], () => header("col"));
  keep(rows, lines, (line) => line.id, () => document.createElement("tr"), (row, line) => {
    row.classList.toggle("pooled", line.id === "pooled");
    drawCells(row, line.texts, (index) => (index ? document.createElement("td") : header("row")));
  });
  write(note, pooled ? `Pooled: ${caveat}.` : `${caveat[0].toUpperCase()}${caveat.slice(1)}.`);
}
