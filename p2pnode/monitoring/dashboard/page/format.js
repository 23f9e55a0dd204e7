// Figures as people read them. The same units as `p2pnode status` (cli/render.py).

export const UNKNOWN = "–";
const NARROW = "\u202f"; // a space that doesn't break

export const percent = (part, digits = 1) => (part == null ? UNKNOWN : `${(100 * part).toFixed(digits)}${NARROW}%`);

export const number = (value, digits = 3) => (value == null ? UNKNOWN : value.toFixed(digits));

export const figure = (value) => (value == null ? UNKNOWN : value.toPrecision(3));

export const count = (value) => (value == null ? UNKNOWN : Math.round(value).toLocaleString("en"));

export function size(bytes) {
  if (bytes == null) return UNKNOWN;
  for (const unit of ["B", "kB", "MB", "GB"]) {
    if (bytes < 1000) return `${unit === "B" ? Math.round(bytes) : bytes.toFixed(1)}${NARROW}${unit}`;
    bytes /= 1000;
  }
  return `${bytes.toFixed(1)}${NARROW}TB`;
}

export function duration(seconds) {
  if (seconds == null) return UNKNOWN;
  const parts = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  let rest = Math.round(seconds);
  const label = [];
  for (const [length, unit] of parts) {
    if (rest >= length && label.length < 2) label.push(`${Math.floor(rest / length)}${NARROW}${unit}`);
    rest %= length;
  }
  return label.join(" ") || `0${NARROW}s`;
}

// Round values between two limits, about `wanted` of them: 0, 0.2, 0.4 …
export function ticks(low, high, wanted) {
  if (!(high > low)) return [low];
  const rough = (high - low) / Math.max(1, wanted);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((item) => item * power >= rough * 0.999);
  const found = [];
  for (let index = Math.ceil(low / step - 1e-9); index * step <= high + step * 1e-9; index++) found.push(index * step);
  return found;
}

const NAME_LENGTH_MAX = 13;

// A name that fits into a drawing. It keeps both ends, because names often differ only in a suffix.
export const shortName = (name) => (name.length > NAME_LENGTH_MAX ? `${name.slice(0, 7)}…${name.slice(-5)}` : name);
