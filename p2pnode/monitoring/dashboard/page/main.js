// Puts the page together: news come in, and everything is drawn again from what is known, once a frame at most.

import { keep, write } from "./drawing.js";
import { count, duration, number, percent, size } from "./format.js";
import { Curves } from "./curves.js";
import { Film } from "./film.js";
import { Graph } from "./graph.js";
import { ask, listen, token } from "./news.js";
import { Picture } from "./picture.js";
import { Scale } from "./scale.js";
import { drawTable } from "./table.js";

const EVENTS_SHOWN = 8;
const $ = (id) => document.getElementById(id);
const picture = new Picture();
const graph = new Graph($("graph"), choose);
const curves = new Curves($("curves"), draw);
const scale = new Scale($("scale"));
const film = new Film({ section: $("film"), slider: $("moment"), track: $("track"), clock: $("clock"), play: $("play") }, draw);
let chosen = null;
let waiting = false;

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
  const scene = picture.scenes.at(film.at);
  if (!scene) return;
  document.body.classList.toggle("empty", !scene.nodes.length);
  if (!scene.nodes.some((node) => node.id === chosen)) chosen = null;
  film.draw(picture.about, picture.scenes);
  drawHead(scene);
  drawCondition(scene);
  drawReading(scene);
  graph.draw(scene, chosen);
  text("graph-note", scene.links.length > 1 ? (chosen ? "Choose it again to see all links." : "Choose a node to see its links alone.") : "");
  drawCurves(scene);
  drawTable({ columns: $("columns"), rows: $("rows") }, scene, chosen, metricOf(scene), choose);
  drawFacts(scene);
}

const own = (scene) => scene.nodes.filter((node) => node.own);
const metricOf = (scene) => scene.nodes.find((node) => node.metric)?.metric ?? picture.about.metric ?? "accuracy";
const isShare = (scene) => !scene.nodes.some((node) => node.share === false);

const text = (id, says) => write($(id), says);

function drawHead(scene) {
  const { about } = picture;
  const mine = own(scene).filter((node) => !node.down);
  const swarms = [...new Set(mine.map((node) => node.swarm).filter(Boolean))];
  const title = about.title ?? (swarms.join(", ") || "p2pnode");
  text("title", title);
  document.title = `${title} · p2pnode`;
  const up = scene.nodes.filter((node) => !node.down).length;
  const task = about.task ?? mine[0]?.task;
  text("subtitle", [up && `${count(up)} ${up === 1 ? "node" : "nodes"}`, task && `learning ${task}`].filter(Boolean).join(" "));
  $("actions").hidden = !mine.length || !token();
  const one = mine.find((node) => node.id === chosen);
  const asked = one ? [one] : mine;
  $("pause").dataset.do = asked.every((node) => node.paused) ? "resume" : "pause";
  text("pause", `${$("pause").dataset.do === "resume" ? "Resume" : "Pause"}${one ? ` ${one.name}` : mine.length > 1 ? " all" : ""}`);
}

function drawCondition(scene) {
  const found = scene.findings ?? [];
  const [first] = found;
  $("condition").dataset.level = first?.severity ?? "ok";
  const who = (finding) => (scene.nodes.length > 1 && finding.node ? `${finding.node}: ` : "");
  const says = (finding) => `${who(finding)}${finding.message}. ${finding.remedy[0]?.toUpperCase() ?? ""}${finding.remedy.slice(1)}`;
  const more = found.length > 1 ? ` (and ${found.length - 1} more)` : "";
  text("condition-text", first ? says(first) + more : picture.film ? "Every check holds" : scene.nodes.length ? "Nothing is wrong" : "The nodes are starting");
  keep($("findings"), found.slice(1), says, () => document.createElement("li"), (line, finding) => (line.textContent = says(finding)));
}

function drawReading(scene) {
  const honest = scene.nodes.filter((node) => node.value != null && !node.attacker);
  const known = honest.some((node) => !node.down) ? honest.filter((node) => !node.down) : honest;
  const mean = known.length ? known.reduce((sum, node) => sum + node.value, 0) / known.length : null;
  const share = isShare(scene);
  text("reading-value", share ? percent(mean) : number(mean));
  const alone = known.filter((node) => node.alone != null);
  const lonely = alone.length ? alone.reduce((sum, node) => sum + node.alone, 0) / alone.length : null;
  const beside = lonely == null ? "" : `; ${share ? percent(lonely) : number(lonely)} alone`;
  text("reading-name", `mean ${metricOf(scene)}${beside}`);
  scale.draw(known, mean, share, chosen);
}

function drawCurves(scene) {
  const names = picture.measured.length ? picture.measured : [metricOf(scene)];
  keep($("metric"), names, (name) => name, (name) => new Option(name), () => {});
  const metric = $("metric").value || names[0];
  const series = scene.nodes
    .filter((node) => picture.series.has(node.id))
    .map((node) => ({ id: node.id, name: picture.name(node.id), color: node.color, points: picture.series.get(node.id) }));
  const origin = picture.film ? 0 : Math.min(...series.map((one) => one.points[0].time));
  curves.draw(series, {
    metric, chosen, origin, against: $("against").value, share: isShare(scene) && !metric.endsWith("loss"),
    until: picture.film && film.at >= 0 ? scene.time : null,
  });
  const alone = series.length <= 6 && series.some((one) => one.points.some((point) => point.alone?.[metric] != null));
  text("curves-note", curves.reading ? curves.reading : alone ? "Dashed: what each would have learned alone." : series.length > 6 ? "The thick line is their mean." : "");
}

function drawFacts(scene) {
  const mine = own(scene);
  const sum = (key) => mine.reduce((total, node) => total + (node[key] ?? 0), 0);
  const facts = [];
  if (mine.length) facts.push(["Sent", size(sum("bytes_sent"))], ["Received", size(sum("bytes_received"))]);
  else if (scene.bytes != null) facts.push(["Moved", size(scene.bytes)]);
  for (const { name, data_cap } of mine.filter((node) => node.data_cap?.limit)) {
    facts.push([`Data cap${mine.length > 1 ? ` of ${name}` : ""}`, `${size(data_cap.used)} of ${size(data_cap.limit)} today`]);
  }
  facts.push(...ledgerFacts(scene.nodes.filter((node) => node.ledger)));
  keep($("sums"), facts, ([name]) => name, pair, (one, [name, value]) => {
    write(one.children[0], name);
    write(one.children[1], value);
  });
  const events = picture.film ? (scene.merges ?? []).slice(0, EVENTS_SHOWN).map(([id, from]) => ({ id, from: [from] })) : picture.events.slice(0, EVENTS_SHOWN);
  keep($("events"), events, (one) => `${one.time ?? ""}${one.id}${one.from}`, event, (line, one) => {
    const others = (one.from ?? []).map((id) => picture.name(id));
    const who = others.length > 3 ? `${others.slice(0, 2).join(", ")} and ${others.length - 2} more` : others.join(", ");
    write(line.children[0], picture.name(one.id));
    write(line.children[1], one.event === "refused" ? `refused ${who}: ${one.reason ?? ""}` : `learned from ${who}`);
    write(line.children[2], one.time ? duration(Math.max(0, scene.time - one.time)) : "");
  });
}

function event() {
  const made = document.createElement("li");
  made.append(document.createElement("b"), document.createElement("span"), document.createElement("time"));
  return made;
}

// Whether those who hold the same ledger also hold the same model, bit for bit, as they must.
function ledgerFacts(nodes) {
  if (!nodes.length) return [];
  const groups = [...new Set(nodes.map((node) => node.ledger))].map((ledger) => nodes.filter((node) => node.ledger === ledger));
  const largest = groups.sort((one, other) => other.length - one.length)[0];
  const same = new Set(largest.map((node) => node.bits)).size === 1;
  const who = largest.length === nodes.length ? `all ${nodes.length}` : `${largest.length} of ${nodes.length}`;
  return [
    ["Ledger", `${count(Math.max(...nodes.map((node) => node.ledger_entries ?? 0)))} entries; ${who} hold the same`],
    ["Model", same ? `the same bits on these ${largest.length}` : "bits are still being compared"],
  ];
}

function pair() {
  const made = document.createElement("div");
  made.append(document.createElement("dt"), document.createElement("dd"));
  return made;
}

async function act(request, then) {
  try {
    then(await ask(request));
  } catch (error) {
    showLine("refused", error.message);
  }
}

function showLine(state, says) {
  $("line").dataset.state = state;
  text("line", says);
}

$("pause").addEventListener("click", () => {
  const node = own(picture.scenes.at(-1)).find((one) => one.id === chosen)?.id;
  act({ do: $("pause").dataset.do, node }, () => showLine("live", "Asked; the next news show it"));
});
$("invite").addEventListener("click", () =>
  act({ do: "invite" }, ({ invitation }) => {
    $("invitation-text").value = `p2pnode run --join ${invitation}`;
    $("invitation").showModal();
  }),
);
$("copy").addEventListener("click", () => {
  $("invitation-text").select();
  navigator.clipboard?.writeText($("invitation-text").value) ?? document.execCommand("copy");
});
for (const id of ["metric", "against"]) $(id).addEventListener("change", draw);
new ResizeObserver(draw).observe(document.body);

listen((news) => {
  const merges = picture.take(news);
  draw();
  for (const { id, from } of merges) graph.pulse(id, from ?? []);
}, showLine);
