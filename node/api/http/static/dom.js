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

/** Replaces only the children that changed, so that a refresh keeps selections, focus and tooltips. */
function fill(parent, children) {
  if (parent.children.length !== children.length) return parent.replaceChildren(...children);
  [...parent.children].forEach((old, index) => old.isEqualNode(children[index]) || old.replaceWith(children[index]));
}

/** Fills a table body. Each cell also carries its heading, which narrow screens show in place of the header. */
function fillTable(body, rows) {
  const headings = body.parentElement.querySelectorAll("th");
  fill(body, rows.map(cells => element("tr", ...cells.map((content, index) => {
    const cell = element("td", ...[content].flat());
    cell.dataset.label = headings[index].textContent;
    return cell;
  }))));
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
