// Time in a simulation: a slider over all pictures, above it what went wrong when, and a button that plays them.

import { change, element, keep, measure } from "./drawing.js";
import { duration } from "./format.js";

const PLAY_MS = 120; // a picture

export class Film {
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

  draw(about, scenes) {
    this.section.hidden = about.kind !== "simulation";
    if (this.section.hidden || !scenes.length) return;
    const last = scenes.length - 1;
    const now = this.at < 0 ? last : Math.min(this.at, last);
    change(this.slider, { max: last });
    this.slider.value = now;
    const said = `${duration(scenes[now].time)} of ${duration(about.seconds)}`;
    this.clock.textContent = said;
    change(this.slider, { "aria-valuetext": said });
    const [width, height] = measure(this.track);
    const x = (time) => 9 + (Math.min(time, scenes[last].time) / (scenes[last].time || 1)) * (width - 18); // as the slider's knob
    const incidents = (about.incidents ?? []).filter((one) => one.begins <= scenes[last].time);
    const [spans, marks] = [incidents.filter((one) => one.ends != null), incidents.filter((one) => one.ends == null)];
    keep(this.spans, spans, (one) => one.text + one.begins, () => group("rect"), (one, { begins, ends, text }) => {
      change(one.children[0], { x: x(begins), width: Math.max(2, x(ends) - x(begins)), y: height - 12, height: 7 });
      change(one.children[1], { x: x(begins), y: height - 18 });
      one.children[1].textContent = text;
    });
    keep(this.marks, marks, (one) => one.text + one.begins, () => group("path"), (one, { begins, text }) => {
      change(one.children[0], { d: `M${x(begins)} ${height - 2}v-14` });
      change(one.children[1], { x: x(begins), y: height - 18 });
      one.children[1].textContent = text;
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
    this.#say(true);
  }

  #stop() {
    clearInterval(this.#timer);
    this.#timer = null;
    this.#say(false);
  }

  #say(plays) {
    change(this.play, { "aria-pressed": plays });
    this.play.textContent = plays ? "Stop" : "Play";
  }
}

function group(name) {
  const made = element("g");
  made.append(element(name), element("text"));
  return made;
}
