// Entry point. Each message updates the store, and the whole page is redrawn at most once per animation frame.

import { keep, write } from "./drawing.js";
import { count, duration, number, percent, shortName, size } from "./format.js";
import { Curves } from "./curves.js";
import { drawEvaluation } from "./evaluation.js";
import { Timeline } from "./timeline.js";
import { Graph } from "./graph.js";
import { ask, listen, token } from "./stream.js";
import { Store } from "./store.js";
import { Scale } from "./scale.js";
import { drawTable } from "./table.js";

const EVENTS_SHOWN = 8;
const SIMULATING = { alerts: [], summary: { severity: "info", message: "Simulating" } };
const OUTDATED = {
  alerts: [],
  summary: { severity: "warning", message: "No connection to the dashboard, so this page is out of date", hints: ["check that its command still runs"] },
};
const $ = (id) => document.getElementById(id);
const store = new Store();
const graph = new Graph($("graph"), choose);
const curves = new Curves($("curves"), draw);
const scale = new Scale($("scale"));
const timeline = new Timeline({ section: $("timeline"), slider: $("moment"), track: $("track"), clock: $("clock"), play: $("play") }, draw);
let chosen = null;
let waiting = false;
let isLost = false;
let pauseRequest = null;

function choose(id) {
  chosen = chosen === id ? null : id;
  draw();
}

function draw() {
  if (!waiting) requestAnimationFrame(drawNow);
  waiting = true;
}

function drawNow() {
  waiting = false;
  let frame = store.frames.at(timeline.at);
  if (!frame) return;
  if (isLost && !store.isSimulation) frame = { ...frame, nodes: frame.nodes.map(withoutState) };
  document.body.classList.toggle("empty", !frame.nodes.length);
  if (!frame.nodes.some((node) => node.id === chosen)) chosen = null;
  timeline.draw(store.about, store.frames);
  drawHead(frame);
  drawCondition(currentCondition(), frame.nodes.length > 1);
  drawReading(frame);
  graph.draw(frame, chosen);
  text("graph-note", frame.links.length > 1 ? (chosen ? "Select it again to see all links." : "Select a node to highlight its links.") : "");
  drawCurves(frame);
  drawEvaluation({ section: $("evaluation"), columns: $("evaluation-columns"), rows: $("evaluation-rows"), note: $("evaluation-note") }, frame.evaluation);
  drawTable({ columns: $("columns"), rows: $("rows") }, frame, chosen, metricOf(frame), choose);
  drawLastLayers(frame);
  drawFacts(frame);
}

/** The alerts and the summary for the headline. Without a connection, only an end is still true. */
function currentCondition() {
  if (store.isSimulation) return store.verdict ?? (isLost ? OUTDATED : SIMULATING);
  const frame = store.frames.at(-1);
  const hasEnded = frame.nodes.length > 0 && frame.nodes.every((node) => node.down);
  return isLost && !hasEnded ? OUTDATED : frame;
}

const withoutState = (node) => (node.down ? node : { ...node, state: "unknown", phrase: null });
const own = (frame) => frame.nodes.filter((node) => node.own);
const metricOf = (frame) => frame.nodes.find((node) => node.metric)?.metric ?? store.about.metric ?? "accuracy";
const isShare = (frame) => !frame.nodes.some((node) => node.share === false);

const text = (id, content) => write($(id), content);

function drawHead(frame) {
  const { about } = store;
  const localNodes = own(frame).filter((node) => !node.down);
  const swarms = [...new Set(localNodes.map((node) => node.swarm).filter(Boolean))];
  const title = about.title ?? (swarms.join(", ") || "p2pnode");
  text("title", title);
  document.title = `${title} · p2pnode`;
  const many = frame.nodes.length;
  const byState = Map.groupBy(frame.nodes.filter((node) => node.state), (node) => node.state);
  const states = [...byState].map(([state, nodes]) => `${count(nodes.length)} ${state}`).join(", ");
  const task = about.task ?? localNodes[0]?.task;
  const members = many && `${count(many)} ${many === 1 ? "node" : "nodes"}${states && `: ${states}`}`;
  text("subtitle", [members, task && `task ${task}`].filter(Boolean).join("; "));
  $("actions").hidden = !localNodes.length || !token() || isLost;
  drawPause(localNodes);
}

/** The button acts on the selected node if that runs on this machine, and otherwise on all that do. */
function drawPause(localNodes) {
  const selected = localNodes.find((node) => node.id === chosen);
  const asked = selected ? [selected] : localNodes;
  const isPaused = asked.every((node) => node.state === "paused");
  const whom = asked.length === 1 ? shortName(asked[0].name) : `${asked.length} local nodes`;
  pauseRequest = { do: isPaused ? "resume" : "pause", node: asked.length === 1 ? asked[0].id : undefined };
  text("pause", `${isPaused ? "Resume" : "Pause"} ${whom}`);
}

function drawCondition({ alerts: found, summary }, namesNodes) {
  const first = found.find((alert) => alert.severity !== "info"); // A note is no headline.
  const others = found.filter((alert) => alert !== first);
  $("condition").dataset.severity = (first ?? summary).severity;
  const who = (alert) => (namesNodes && alert.node ? `${alert.node}: ` : "");
  const code = (alert) => (alert.code ? ` [${alert.code}]` : "");
  const describe = (alert) => `${who(alert)}${alert.message}${code(alert)}`;
  const more = first ? `and ${others.length} more` : `${others.length} ${others.length === 1 ? "note" : "notes"}`;
  text("condition-text", `${describe(first ?? summary)}${others.length ? ` (${more})` : ""}`);
  const key = (alert) => [describe(alert), ...(alert.hints ?? [])].join("\n");
  drawHints($("hints"), (first ?? summary).hints ?? []);
  keep($("alerts"), others, key, () => document.createElement("li"), (line, alert) => {
    if (line.hasChildNodes()) return;
    line.append(describe(alert), ...(alert.hints ?? []).map((hint) => drawHint(document.createElement("p"), hint)));
  });
}

const drawHints = (parent, hints) => keep(parent, hints, (hint) => hint, () => document.createElement("p"), drawHint);

/** Fill an empty paragraph with a hint. One click selects a command in it, which is between backticks. */
function drawHint(paragraph, hint) {
  if (paragraph.hasChildNodes()) return paragraph; // Drawing it again would end a selection.
  const asCode = (command) => Object.assign(document.createElement("code"), { textContent: command });
  paragraph.className = "hint";
  paragraph.append(...hint.split("`").map((part, index) => (index % 2 ? asCode(part) : part)));
  return paragraph;
}

function drawReading(frame) {
  const honest = frame.nodes.filter((node) => node.value != null && !node.attacker);
  const known = honest.some((node) => !node.down) ? honest.filter((node) => !node.down) : honest;
  const mean = known.length ? known.reduce((sum, node) => sum + node.value, 0) / known.length : null;
  const share = isShare(frame);
  $("reading").hidden = mean == null && !store.isSimulation;
  text("reading-value", share ? percent(mean) : number(mean));
  const alone = known.filter((node) => node.alone != null);
  const meanAlone = alone.length ? alone.reduce((sum, node) => sum + node.alone, 0) / alone.length : null;
  const beside = meanAlone == null ? "" : `; ${share ? percent(meanAlone) : number(meanAlone)} alone`;
  text("reading-name", `${known.length > 1 ? "mean " : ""}${metricOf(frame)}${beside}`);
  scale.draw(known, mean, share, chosen);
}

function drawCurves(frame) {
  const names = store.measured.length ? store.measured : [metricOf(frame)];
  // A training loop may report its main metric later than its loss.
  const metricOption = (name) => Object.assign(new Option(name), { selected: name === metricOf(frame) });
  keep($("metric"), names, (name) => name, metricOption, () => {});
  const metric = $("metric").value || names[0];
  const series = frame.nodes
    .filter((node) => store.series.has(node.id))
    .map((node) => ({ id: node.id, name: store.name(node.id), color: node.color, points: store.series.get(node.id) }));
  const origin = store.isSimulation ? 0 : Math.min(...series.map((item) => item.points[0].time));
  curves.draw(series, {
    metric, chosen, origin, against: $("against").value, share: isShare(frame) && metric === metricOf(frame) && !metric.endsWith("loss"),
    until: store.isSimulation && timeline.at >= 0 ? store.placeOf(frame) : null,
  });
  const alone = series.length <= 6 && series.some((item) => item.points.some((point) => point.alone?.[metric] != null));
  text("curves-note", curves.reading ? curves.reading : alone ? "Dashed: training alone." : series.length > 6 ? "The thick line is the mean." : "");
}

/** The row `last layer` of `p2pnode status`. Local nodes with the same text share a line. */
function drawLastLayers(frame) {
  const byLayer = Map.groupBy(frame.nodes.filter((node) => node.last_layer), (node) => node.last_layer);
  const note = () => Object.assign(document.createElement("p"), { className: "note" });
  keep($("last-layers"), [...byLayer], ([layer]) => layer, note, (line, [layer, nodes]) => {
    write(line, `Last layer at ${nodes.map((node) => shortName(node.name)).join(", ")}: ${layer}.`);
  });
}

function drawFacts(frame) {
  const localNodes = own(frame);
  const sum = (key) => localNodes.reduce((total, node) => total + (node[key] ?? 0), 0);
  const facts = [];
  if (localNodes.length) facts.push(["Sent", size(sum("bytes_sent"))], ["Received", size(sum("bytes_received"))]);
  else if (frame.bytes != null) facts.push(["Total", size(frame.bytes)]);
  for (const { name, data_cap } of localNodes.filter((node) => node.data_cap?.limit)) {
    facts.push([`Data cap${localNodes.length > 1 ? ` of ${name}` : ""}`, `${size(data_cap.used)} of ${size(data_cap.limit)} today`]);
  }
  keep($("sums"), facts, ([name]) => name, pair, (item, [name, value]) => {
    write(item.children[0], name);
    write(item.children[1], value);
  });
  const events = store.isSimulation ? (frame.merges ?? []).slice(0, EVENTS_SHOWN).map(([id, from]) => ({ id, from: [from] })) : store.events.slice(0, EVENTS_SHOWN);
  $("merges").hidden = !events.length;
  keep($("events"), events, (item) => `${item.time ?? ""}${item.id}${item.from}`, event, (line, item) => {
    const others = (item.from ?? []).map((id) => store.name(id));
    const who = others.length > 3 ? `${others.slice(0, 2).join(", ")} and ${others.length - 2} more` : others.join(", ");
    write(line.children[0], store.name(item.id));
    write(line.children[1], item.event === "refused" ? `refused ${who}: ${item.reason ?? ""}` : `learned from ${who}`);
    write(line.children[2], item.time ? `${duration(Math.max(0, frame.time - item.time))} ago` : "");
  });
}

function event() {
  const created = document.createElement("li");
  created.append(document.createElement("b"), document.createElement("span"), document.createElement("time"));
  return created;
}

function pair() {
  const created = document.createElement("div");
  created.append(document.createElement("dt"), document.createElement("dd"));
  return created;
}

async function act(request, then) {
  try {
    then(await ask(request));
  } catch (error) {
    showConnection("refused", error.message);
  }
}

function showConnection(state, message) {
  $("line").dataset.state = state;
  text("line", message);
}

$("pause").addEventListener("click", () => act(pauseRequest, () => showConnection("live", "Request sent")));
$("invite").addEventListener("click", () =>
  act({ do: "invite" }, ({ invitation, terms, warning, hints }) => {
    const task = store.frames.at(-1).nodes.find((node) => node.task)?.task;
    const isDaemon = Boolean(task);
    const flag = isDaemon && task !== "digits" ? ` --task '${task.replaceAll("'", "'\\''")}'` : "";
    $("invitation-text").value = isDaemon ? `p2pnode run${flag} --join ${invitation}` : `invitation="${invitation}"`;
    text("invitation-use", `${isDaemon ? "Run this" : "Pass this to p2pnode.join"} on the other machine, ${terms}.`);
    text("invitation-warning", warning && `Warning: ${warning}`);
    drawHints($("invitation-hints"), hints);
    $("invitation").showModal();
  }),
);
$("copy").addEventListener("click", () => {
  $("invitation-text").select();
  navigator.clipboard?.writeText($("invitation-text").value) ?? document.execCommand("copy");
});
for (const id of ["metric", "against"]) $(id).addEventListener("change", draw);
new ResizeObserver(draw).observe(document.body);

listen((message) => {
  const merges = store.take(message);
  draw();
  for (const { id, from } of merges) graph.pulse(id, from ?? []);
}, (state, message) => {
  isLost = state === "lost";
  showConnection(state, message);
  draw();
});
