// Small tools to draw SVG: elements that are kept by key, so that a drawing changes instead of being made again.

const SVG = "http://www.w3.org/2000/svg";

export function element(name, attributes = {}, text = null) {
  const created = document.createElementNS(SVG, name);
  change(created, attributes);
  if (text != null) created.textContent = text;
  return created;
}

export function change(target, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null) target.removeAttribute(name);
    else if (target.getAttribute(name) !== String(value)) target.setAttribute(name, value);
  }
  return target;
}

export function write(target, text) {
  if (target.textContent !== String(text)) target.textContent = text;
}

// Gives `parent` one child for each of `items`, in their order. `key(item)` names it, `make(item)` makes it, `update` changes it.
export function keep(parent, items, key, make, update) {
  const before = (parent.kept ??= new Map());
  const after = new Map();
  let place = parent.firstChild;
  for (const item of items) {
    const name = key(item);
    const child = before.get(name) ?? make(item);
    before.delete(name);
    after.set(name, child);
    update(child, item);
    if (child === place) place = place.nextSibling;
    else parent.insertBefore(child, place);
  }
  for (const child of before.values()) child.remove();
  parent.kept = after;
}

// Width and height of a drawing in pixels, which are its units.
export function measure(svg) {
  const { width, height } = svg.getBoundingClientRect();
  change(svg, { viewBox: `0 0 ${Math.round(width)} ${Math.round(height)}` });
  return [Math.round(width), Math.round(height)];
}
