// Looks up an image by its hash, and shows what the cluster holds of it.

const PREFIX_DIGITS = 8, SHORT_DIGITS_MAX = 32, WHOLE_DIGITS = 64;  // See protocol/short_digests.py.
const RESEMBLANCE_CHARS_MIN = 5;
const DOWNLOAD_START_MS_MAX = 60000;
const DOWNLOAD_SUFFIX = /( ?\(\d+\))?\.npy$/;  // A browser numbers the copies of a file that `download` has saved.
// A whole hash is not part of a file name, and BSD tools print it last. See cli/contents/digests.py.
const BSD_CHECKSUM = /^sha(?:2-)?256 ?\(.*\) ?= ?([\da-f]{64})$/;
const WHOLE_HASH = /(?:^\\?|[^\w./\\-])([\da-f]{64})(?!\.?[\w/\\-])/;
const QUOTED_HASH = /^["'`“”‘’„«<([\s]*(sha256:)?\s*(.*?)["'`“”‘’»>)\]\s,;.…]*$/;

/**
 * Returns the lowercase `digits` of the hash in a text, or null for a description. A text that is meant as a hash but is
 * not one has a `problem` instead. A few characters `mayBeWords`, such as a date or a model number.
 */
function parseHash(text) {
  const line = text.toLowerCase().replace(/\p{Cf}/gu, "").trim();
  const whole = BSD_CHECKSUM.exec(line) ?? WHOLE_HASH.exec(line);
  if (whole) return {digits: whole[1]};
  // On a terminal, commands print a short hash in a column after the file's name.
  const column = line.split(/\s\s+|\t/).findLast(cell => cell.length >= PRINTED_DIGITS && /^[\da-f]+$/.test(cell));
  const [, prefix, quoted] = QUOTED_HASH.exec(column ?? line) ?? [null, "", line];
  const digits = quoted.replace(DOWNLOAD_SUFFIX, ""), problem = findHashProblem(digits);
  if (!prefix && !resemblesHash(digits)) return null;
  const mayBeWords = !prefix && digits.length < PRINTED_DIGITS;
  return problem ? {problem, mayBeWords} : {digits, mayBeWords};
}

const findTypos = digits => digits.match(/[^\da-f]/gu) ?? [];

/** A hash mixes numerals and letters. A word lacks the former, and the time in a file's name lacks the latter. */
function resemblesHash(text) {
  const typos = findTypos(text);
  if (!typos.length && text.length >= PREFIX_DIGITS) return true;
  const isMixed = /\d/.test(text) && /[a-f]/.test(text);
  const isOneWord = /^[\p{L}\d]+$/u.test(text) || text.length > SHORT_DIGITS_MAX;  // A long hash may have been wrapped.
  return isMixed && isOneWord && text.length >= RESEMBLANCE_CHARS_MIN && typos.length <= Math.max(1, text.length / PRINTED_DIGITS);
}

function findHashProblem(digits) {
  const [typo] = findTypos(digits);
  if (typo) return `This is not a valid hash, because “${typo}” is not a hexadecimal digit.`;
  if (digits.length === WHOLE_DIGITS || (digits.length >= PREFIX_DIGITS && digits.length <= SHORT_DIGITS_MAX)) return "";
  return `This is not a valid hash. A SHA-256 hash has ${WHOLE_DIGITS} digits, but this has ${digits.length}. Paste all of it, or its first ${PRINTED_DIGITS} digits.`;
}

/** Returns the `entries` of all encoders whose digests start with `digest`, and whether every member has answered. */
async function listEntries(digest) {
  const digits = digitsOf(digest), entries = [];
  let cursor = "", isComplete = true;
  do {
    const page = await (await request("v1/entries", {prefix: digits.slice(0, PREFIX_DIGITS), cursor})).json();
    entries.push(...page.entries.filter(entry => digitsOf(entry.digest).startsWith(digits)));
    isComplete &&= !page.unanswered?.length;
    cursor = page.cursor;
  } while (cursor);
  return {entries, isComplete};
}

async function isUnknownHash(digits) {
  const {entries, isComplete} = await listEntries(digits);
  return isComplete && !entries.length;
}

/** Returns the `labels` of an image whose features have been found, and whether it `isIndexed` or only a query. */
async function findLabels({digest, encoder, source}) {
  const {entries} = source === "encoder" ? {entries: []} : await listEntries(digest);
  const own = entries.find(entry => `${entry.encoder}@${entry.version}` === encoder);
  const labels = [own, ...entries].find(entry => entry?.labels?.length)?.labels ?? [];
  return {labels, isIndexed: Boolean(own && !own.is_query)};
}

/** Returns those of `encoders` that have an image. Unlike a listing, this also finds entries in the cloud. */
async function findHolders(digits, encoders) {
  const digest = digits.length === WHOLE_DIGITS ? digits : (await listEntries(digits)).entries[0]?.digest;
  if (!digest) return [];
  const checks = await Promise.all(encoders.map(name => isCached(digest, name)));
  return encoders.filter((_, index) => checks[index]);
}

/** Says why a short hash does not select an image although some start with it, or returns an empty string. */
async function explainAmbiguity(digits) {
  if (digits.length === WHOLE_DIGITS) return "";
  const {entries, isComplete} = await listEntries(digits);
  if (new Set(entries.map(entry => entry.digest)).size > 1) return `Several hashes start with ${digits}. Paste more digits.`;
  if (!entries.length || isComplete || digits.length >= PRINTED_DIGITS) return "";
  return `A device that cannot be reached may have another hash that starts with ${digits}. Paste at least ${PRINTED_DIGITS} digits.`;
}

function describeSource({source, node}) {
  const text = {encoder: `Miss, encoded on ${node}`, peer: `Hit from peer ${node}`, cloud: "Hit from the cloud"}[source];
  return [dot(source), element("strong", text ?? `Hit from ${source} on ${node}`)];
}

/** Saves the features. The browser's history does not keep them, so after a reload they are requested again. */
async function download(hit) {
  const npy = hit.npy ?? (await requestFeatures(`v1/features/${hit.digest}`, hit.encoder)).npy;
  const href = URL.createObjectURL(npy);
  Object.assign(element("a"), {href, download: `${shortHash(hit.digest)}.npy`}).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_START_MS_MAX);
}

/** Shows the card of an image. `onPictured` is called when it is known which of its files still exists. */
function showHit(hit, onPictured) {
  const button = element("button.download", "Download .npy");
  button.addEventListener("click", () => download(hit).catch(error => setStatus(error.message, "error")));
  const fact = (name, ...content) => element("div", element("dt", name), element("dd", ...content));
  const labels = fact("Labels", ...labelLines(hit.labels));
  const frame = HAS_PREVIEWS && hit.labels.length && pictureButton(hit, () => {
    labels.replaceWith(fact("Labels", ...picturedLines(hit)));
    onPictured();
  });
  byId("entry").replaceChildren(...[
    frame,
    element("div",
      element("div", ...describeSource(hit), ` in ${formatDuration(hit.lookupMs)}`, element("small", hit.digest)),
      element("dl", fact("Encoder", hit.encoder), hit.shape && fact("Shape", hit.shape), labels)),
    button,
  ].filter(Boolean));
}

function offerEncoders(names, onChoose) {
  const buttons = names.map(name => {
    const button = element("button", `Use ${name}`);
    button.addEventListener("click", () => onChoose(name));
    return button;
  });
  byId("entry").replaceChildren(...(buttons.length ? [element("div.controls", ...buttons)] : []));
}

/** `holders` are the other encoders that have the image, and `isCertain` is false if a device that is away may have it. */
function describeMiss({name, digits, choice, holders, isCertain}) {
  const encoder = holders.length ? ` for ${choice || "the default encoder"}` : "";
  return sentences(
    isCertain ? `Miss: ${name} is not cached${encoder}.` : `No reachable device has ${name}${encoder}.`,
    holders.length && `It is cached by ${holders.join(", ")}.`,
    !holders.length && digits.length < WHOLE_DIGITS && "A short hash is sought only on the devices. The cloud needs the whole one.",
  );
}
