// Everything that the page has received, in bounded memory.
//
// The curves of real nodes arrive as rows. The curves of simulated nodes are assembled from successive frames.

const POINTS_MAX = 2000; // of one node; above it the older half is thinned
const EVENTS_MAX = 40;
export const COLORS = 6; // With more nodes than this, colors can't be told apart.

export class Store {
  about = {};
  frames = [];
  series = new Map(); // by node: points in the order of time
  events = []; // merges and refusals, the newest first
  verdict = null; // the alerts and the summary of a simulation that has ended
  names = new Map();
  moved = new Map();
  measured = []; // names of what can be shown as a curve

  // Takes a message from `StreamBuffer.read_since`. Returns the merges in it that should be animated.
  take({ about, frames, rows }) {
    if (about) {
      Object.assign(this, { about, frames: [], series: new Map(), moved: new Map(), events: [], measured: [], verdict: null });
    }
    for (const row of rows) this.#row(row);
    for (const frame of frames) this.#frame(frame);
    return about ? [] : rows.filter((row) => row.event === "merge");
  }

  get isSimulation() {
    return this.about.kind === "simulation";
  }

  name(id) {
    return this.names.get(id) ?? id.slice(-8);
  }

  // Where a simulation's frame is on each axis of the curves: at the mean of the nodes that are up.
  placeOf(frame) {
    const points = frame.nodes.filter((node) => !node.down).map((node) => this.#seen(frame, node));
    const mean = (axis) => points.reduce((sum, point) => sum + (point[axis] ?? 0), 0) / (points.length || 1);
    return { time: frame.time, steps: mean("steps"), bytes: mean("bytes") };
  }

  #frame(frame) {
    frame.nodes.sort((item, other) => this.#order(item).localeCompare(this.#order(other), "en", { numeric: true }));
    const isShare = !frame.nodes.some((node) => node.share === false); // Remote members report no unit.
    const few = frame.nodes.length <= COLORS;
    frame.nodes.forEach((node, index) => {
      this.names.set(node.id, node.name ?? node.id.slice(-8));
      node.share = isShare;
      node.color = few ? index : null;
      if (this.isSimulation && node.value != null) this.#point(node.id, this.#seen(frame, node));
    });
    if (this.isSimulation) this.frames.push(frame);
    else this.frames = [frame];
  }

  #order = (node) => node.name ?? node.id;

  #seen(frame, node) {
    const values = { [node.metric ?? this.about.metric ?? "accuracy"]: node.value };
    const bytes = node.bytes ?? (frame.bytes == null ? null : frame.bytes / frame.nodes.length);
    return { time: frame.tested ?? frame.time, steps: node.steps ?? node.age, bytes, values, alone: {} };
  }

  #row(row) {
    if (row.event === "test") {
      const values = { ...row.metrics, "test loss": row.test_loss, "train loss": row.train_loss };
      this.#point(row.id, { time: row.time, age: row.age, steps: row.steps, bytes: this.#moved(row), values, alone: row.alone ?? {} });
    } else if (row.event === "merge" || row.event === "refused") {
      this.events.unshift(row);
      this.events.length = Math.min(this.events.length, EVENTS_MAX);
    } else if (row.event === "verdict") {
      this.verdict = row;
    }
  }

  // A node's byte counters restart with the node; this total does not.
  #moved({ id, steps, bytes = 0 }) {
    if (steps == null) return null; // Remote members report neither steps nor bytes.
    const { before, last } = this.moved.get(id) ?? { before: 0, last: 0 };
    const now = { before: bytes < last ? before + last : before, last: bytes };
    this.moved.set(id, now);
    return now.before + now.last;
  }

  #point(id, point) {
    const points = this.series.get(id) ?? [];
    const last = points.at(-1);
    const isRepeated = last && ["age", "steps", "values"].every((key) => JSON.stringify(last[key]) === JSON.stringify(point[key]));
    if (isRepeated || last?.time === point.time) return;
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
