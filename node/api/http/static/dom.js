// Builds elements and formats values. Names and labels are untrusted, so strings only ever become text nodes.

const TIERS = ["memory", "disk", "peer", "cloud"];
const OUTCOMES = [...TIERS, "encoder", "miss"];
const ABSENT = "–";

const byId = id => document.getElementById(id);
const sum = values => values.reduce((total, value) => total + value, 0);

/** Creates an element from "tag" or "tag.class". Empty children are skipped. */
function element(selector, ...children) {
  const [tag, ...classes] = selector.split("."), created = document.createElement(tag);
  created.classList.add(...classes);
  created.append(...children.filter(Boolean));
  return created;
}

/** Marks an element as showing the same thing, such as a device, from one refresh to the next. */
function keyed(key, created) {
  created.dataset.key = key;
  return created;
}

/**
 * Makes the children of `parent` equal to `children`, which must have no event listeners.
 * It edits the existing nodes, because replacing or moving one would lose the focus and the selection in it.
 */
function fill(parent, children) {
  const unused = [...parent.childNodes];
  const nodes = children.map(child => {
    const index = unused.findIndex(old => old.nodeName === child.nodeName && old.dataset?.key === child.dataset?.key);
    return index < 0 ? child : update(unused.splice(index, 1)[0], child);
  });
  for (const old of unused) old.remove();
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function update(old, wanted) {
  if (old.isEqualNode(wanted)) return old;
  if (old.nodeType === Node.TEXT_NODE) return updateText(old, wanted.data);
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const {name, value} of wanted.attributes) {
    if (name === "style") old.style.cssText = value;  // The content security policy forbids setting the attribute.
    else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  fill(old, [...wanted.childNodes]);
  return old;
}

/** Replaces only the part that differs, so that a selection survives a figure that changes in the same sentence. */
function updateText(node, text) {
  const shorter = Math.min(node.length, text.length);
  let start = 0, end = 0;
  while (start < shorter && node.data[start] === text[start]) start++;
  while (start + end < shorter && node.data.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, node.length - start - end, text.slice(start, text.length - end));
  return node;
}

function setText(id, text) {
  fill(byId(id), text ? [new Text(text)] : []);
}

/** Fills a table body. Each cell also carries its heading, which narrow screens show in place of the header. */
function fillTable(body, rows, keys = []) {
  const headings = body.parentElement.querySelectorAll("th");
  fill(body, rows.map((cells, row) => keyed(keys[row] ?? "", element("tr", ...cells.map((content, index) => {
    const cell = element("td", ...[content].flat());
    cell.dataset.label = headings[index].textContent;
    return cell;
  })))));
}

function dot(color) {
  const created = element("i.dot");
  created.style.background = `var(--${color})`;
  return created;
}

/** Draws `parts`, which are amounts by color name, as fractions of `whole`. */
function bar(parts, whole) {
  return element("div.bar", ...Object.entries(parts).map(([color, amount]) => {
    const segment = element("i");
    segment.style.width = `${whole > 0 ? 100 * Math.max(0, amount) / whole : 0}%`;
    segment.style.background = `var(--${color})`;
    return segment;
  }));
}

const formatCount = count => count?.toLocaleString("en") ?? ABSENT;
const formatPercent = (part, whole) => whole > 0 ? `${Number((100 * part / whole).toFixed(1))}%` : ABSENT;
const formatTime = seconds => new Date(1000 * seconds).toLocaleString([], {dateStyle: "medium", timeStyle: "medium"});
const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
const sentences = (...parts) => parts.filter(Boolean).join(" ");
// A final period would be pasted along with a command.
const toSentence = text => text && text[0].toUpperCase() + text.slice(1) + (/\.$|edgecache (?!.*\. )/.test(text) ? "" : ".");
const quoteArgument = text => /^[\w:./@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

function formatUnits(value, units) {
  for (const [unit, size] of Object.entries(units)) {
    if (value < size) return `${Number(value.toFixed(value < 100 ? 1 : 0))} ${unit}`;
    value /= size;
  }
  return ABSENT;
}

const formatBytes = bytes => formatUnits(bytes, {B: 1024, KiB: 1024, MiB: 1024, GiB: 1024, TiB: Infinity});

function formatDuration(ms) {
  if (!ms) return ms === 0 ? "0 s" : ABSENT;
  return formatUnits(1000 * ms, {"µs": 1000, ms: 1000, s: 60, min: 60, h: 24, d: Infinity});
}
