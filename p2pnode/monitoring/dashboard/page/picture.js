// What this page knows: all that the news have told, in bounded length.
//
// Nodes of this machine tell their history themselves. Of others, and of simulated ones, the curves are made of one picture after
// the other.

const POINTS_MAX = 2000; // of one node; above it the older half is thinned
const EVENTS_MAX = 40;
export const COLORS = 6; // as many nodes have a color of their own; more would be told apart by nobody

export class Picture {
  about = {};
  scenes = [];
  series = new Map(); // by node: points in the order of time
  events = []; // merges and refusals, the newest first
  names = new Map();
  moved = new Map();
  measured = []; // names of what can be shown as a curve

  // News as `Feed.since` writes them. Returns the merges among them, which are new to whoever watches.
  take({ about, scenes, rows }) {
    if (about) {
      Object.assign(this, { about, scenes: [], series: new Map(), moved: new Map(), events: [], measured: [] });
    }
    for (const row of rows) this.#row(row);
    for (const scene of scenes) this.#scene(scene);
    return about ? [] : rows.filter((row) => row.event === "merge");
  }

  get film() {
    return this.about.kind === "simulation";
  }

  name(id) {
    return this.names.get(id) ?? id.slice(-8);
  }

  #scene(scene) {
    scene.nodes.sort((one, other) => this.#order(one).localeCompare(this.#order(other), "en", { numeric: true }));
    const few = scene.nodes.length <= COLORS;
    scene.nodes.forEach((node, index) => {
      this.names.set(node.id, node.name ?? node.id.slice(-8));
      node.color = few ? index : null;
      if (!node.own && node.value != null) this.#point(node.id, this.#seen(scene, node));
    });
    if (this.film) this.scenes.push(scene);
    else this.scenes = [scene];
  }

  #order = (node) => node.name ?? node.id;

  #seen(scene, node) {
    const values = { [node.metric ?? this.about.metric ?? "accuracy"]: node.value };
    const bytes = node.bytes ?? (scene.bytes == null ? null : scene.bytes / scene.nodes.length);
    return { time: scene.tested ?? scene.time, steps: node.steps ?? node.age, bytes, values, alone: {} };
  }

  #row(row) {
    if (row.event === "test") {
      const values = { ...row.metrics, "test loss": row.test_loss, "train loss": row.train_loss };
      this.#point(row.id, { time: row.time, steps: row.steps, bytes: this.#moved(row), values, alone: row.alone ?? {} });
    } else if (row.event === "merge" || row.event === "refused") {
      this.events.unshift(row);
      this.events.length = Math.min(this.events.length, EVENTS_MAX);
    }
  }

  // A node counts its bytes again after each start; here they go on.
  #moved({ id, bytes = 0 }) {
    const { before, last } = this.moved.get(id) ?? { before: 0, last: 0 };
    const now = { before: bytes < last ? before + last : before, last: bytes };
    this.moved.set(id, now);
    return now.before + now.last;
  }

  #point(id, point) {
    const points = this.series.get(id) ?? [];
    const last = points.at(-1);
    if (last?.time === point.time || (last?.steps === point.steps && JSON.stringify(last.values) === JSON.stringify(point.values))) return;
    points.push(point);
    if (points.length > POINTS_MAX) {
      const half = POINTS_MAX / 2;
      points.splice(0, half, ...points.slice(0, half).filter((_, index) => index % 2 === 0));
    }
    this.series.set(id, points);
    for (const [name, value] of Object.entries(point.values)) {
      if (value != null && !this.measured.includes(name)) this.measured.push(name);
    }
  }
}
