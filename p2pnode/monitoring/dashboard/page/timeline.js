// The timeline of a simulation: a slider over all frames, the faults above it, and a play button.

import { change, element, keep, measure } from "./drawing.js";
import { duration } from "./format.js";

const PLAY_MS = 120; // Per frame.

export class Timeline {
  #timer = null;
  at = -1; // -1: always the newest

  constructor({ section, slider, track, clock, play }, onMove) {
    Object.assign(this, { section, slider, track, clock, play, onMove });
    this.spans = track.appendChild(element("g", { class: "spans" }));
    this.marks = track.appendChild(element("g", { class: "marks" }));
    slider.addEventListener("input", () => {
      this.#stop();
      this.#go(Number(slider.value));
    });
    play.addEventListener("click", () => (this.#timer ? this.#stop() : this.#start()));
  }

  draw(about, frames) {
    this.section.hidden = about.kind !== "simulation";
    if (this.section.hidden || !frames.length) return;
    const last = frames.length - 1;
    const now = this.at < 0 ? last : Math.min(this.at, last);
    change(this.slider, { max: last });
    this.slider.value = now;
    const label = `${duration(frames[now].time)} of ${duration(about.seconds)}`;
    this.clock.textContent = label;
    change(this.slider, { "aria-valuetext": label });
    const [width, height] = measure(this.track);
    const x = (time) => 9 + (Math.min(time, frames[last].time) / (frames[last].time || 1)) * (width - 18); // as the slider's knob
    const incidents = (about.incidents ?? []).filter((item) => item.begins <= frames[last].time);
    const [spans, marks] = [incidents.filter((item) => item.ends != null), incidents.filter((item) => item.ends == null)];
    keep(this.spans, spans, (item) => item.text + item.begins, () => group("rect"), (item, { begins, ends, text }) => {
      change(item.children[0], { x: x(begins), width: Math.max(2, x(ends) - x(begins)), y: height - 12, height: 7 });
      change(item.children[1], { x: x(begins), y: height - 18 });
      item.children[1].textContent = text;
    });
    keep(this.marks, marks, (item) => item.text + item.begins, () => group("path"), (item, { begins, text }) => {
      change(item.children[0], { d: `M${x(begins)} ${height - 2}v-14` });
      change(item.children[1], { x: x(begins), y: height - 18 });
      item.children[1].textContent = text;
    });
  }

  #go(index) {
    this.at = index >= Number(this.slider.max) ? -1 : index;
    this.onMove();
  }

  #start() {
    const first = this.at < 0 ? 0 : this.at;
    this.#go(first);
    this.#timer = setInterval(() => (this.at < 0 ? this.#stop() : this.#go(this.at + 1)), PLAY_MS);
    this.#showPlaying(true);
  }

  #stop() {
    clearInterval(this.#timer);
    this.#timer = null;
    this.#showPlaying(false);
  }

  #showPlaying(plays) {
    change(this.play, { "aria-pressed": plays });
    this.play.textContent = plays ? "Stop" : "Play";
  }
}

function group(name) {
  const created = element("g");
  created.append(element(name), element("text"));
  return created;
}
