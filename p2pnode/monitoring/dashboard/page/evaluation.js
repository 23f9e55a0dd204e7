// The shared model's metrics on each member's validation data, and on all of it together.

import { keep, write } from "./drawing.js";
import { count, duration, number, percent } from "./format.js";

const METRICS = [
  ["loss", "Loss", number],
  ["accuracy", "Accuracy", percent],
  ["f1", "F1", number],
  ["auc", "AUC", number],
  ["rmse", "RMSE", number],
  ["mae", "MAE", number],
];

function remark(member) {
  if (member.is_absent) return member.is_pooled ? "absent" : "absent; not pooled";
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
  const hasNotes = members.some(remark);
  const noteCell = (text) => (hasNotes ? [text] : []);
  const byName = [...members].sort((item, other) => item.name.localeCompare(other.name, "en", { numeric: true }));
  const lines = byName.map((member) => ({ id: member.id, texts: [member.name, ...figures(member), duration(member.age_s), ...noteCell(remark(member))] }));
  if (pooled && members.length > 1) lines.push({ id: "pooled", texts: ["Pooled", ...figures(pooled), "", ...noteCell("")] });
  drawCells(columns, ["Member", "Samples", ...shown.map(([, name]) => name), "Age", ...noteCell("Note")], () => header("col"));
  keep(rows, lines, (line) => line.id, () => document.createElement("tr"), (row, line) => {
    row.classList.toggle("pooled", line.id === "pooled");
    drawCells(row, line.texts, (index) => (index ? document.createElement("td") : header("row")));
  });
  note.hidden = members.length === 1;
  write(note, pooled ? `Pooled: ${caveat}.` : `${caveat[0].toUpperCase()}${caveat.slice(1)}.`);
}
