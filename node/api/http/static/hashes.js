// Looks up an image by its hash, and shows what the cluster holds of it.

const PREFIX_DIGITS = 8, SHORT_DIGITS_MAX = 32, WHOLE_DIGITS = 64;  // See protocol/short_digests.py.
const NPY_HEADER_BYTES = 256;

/** Returns the lowercase digits of a text that is meant as a hash, or null for a description. A line of sha256sum counts. */
function parseHash(text) {
  const [, prefix, digits] = text.toLowerCase().replace(/^\\?([\da-f]{64})\s.*/, "$1").match(/^(sha256:)?\s*([\da-f]+)(?:…|\.\.\.)?$/) ?? [];
  return digits && (prefix || digits.length >= PRINTED_DIGITS) ? digits : null;
}

/** Returns the entries of all encoders whose digests start with `digits`. */
async function listEntries(digits) {
  const entries = [];
  let cursor = "";
  do {
    const page = await (await request("v1/entries", {prefix: digits.slice(0, PREFIX_DIGITS), cursor})).json();
    entries.push(...page.entries.filter(entry => entry.digest.startsWith(`sha256:${digits}`)));
    cursor = page.cursor;
  } while (cursor);
  return entries;
}

/** Returns those of `encoders` that have an image. Unlike a listing, this also finds entries in the cloud. */
async function findHolders(digest, encoders) {
  const checks = await Promise.allSettled(encoders.map(name => request(`v1/features/${digest}`, parseEncoder(name), {method: "HEAD"})));
  return encoders.filter((_, index) => checks[index].status === "fulfilled");
}

/**
 * Returns the features of a hash with their origin, shape and labels. On a miss, it returns only the `holders`, which
 * are the other `encoders` that have the image. A lookup that a member did not answer throws, because it is no miss.
 */
async function lookUpHash(digits, choice, encoders) {
  const isWhole = digits.length === WHOLE_DIGITS;
  if (!isWhole && (digits.length < PREFIX_DIGITS || digits.length > SHORT_DIGITS_MAX)) {
    throw new Error(`A SHA-256 hash has ${WHOLE_DIGITS} digits, but this has ${digits.length}. Paste all of it, or its first ${PRINTED_DIGITS} digits.`);
  }
  let found;
  try {
    found = await requestFeatures(`v1/features/${digits}`, choice);
  } catch (error) {
    if (!["not_found", "unknown_encoder"].includes(error.code)) throw error;
    const digest = isWhole ? digits : (await listEntries(digits))[0]?.digest;
    return {holders: digest ? await findHolders(digest, encoders.filter(name => name !== choice)) : []};
  }
  const shape = /'shape': \((\d+), ?(\d+)\)/.exec(await found.npy.slice(0, NPY_HEADER_BYTES).text());
  if (!shape) throw new Error(BROWSE_IS_OLDER);  // That of 0.11.0 forwards no features.
  const entries = (await listEntries(found.digest.replace("sha256:", ""))).filter(entry => entry.labels?.length);
  const entry = entries.find(({encoder, version}) => `${encoder}@${version}` === found.encoder) ?? entries[0];
  return {...found, shape: `${shape[1]} × ${shape[2]}`, labels: entry?.labels ?? []};
}

function describeOrigin({source, node}) {
  const origin = {encoder: `Miss, encoded on ${node}`, peer: `Hit from peer ${node}`, cloud: "Hit from the cloud"}[source];
  return [dot(source), element("strong", origin ?? `Hit from ${source} on ${node}`)];
}

function showHit(hit) {
  const link = element("a.button", "Download .npy");
  link.href = URL.createObjectURL(hit.npy);
  link.download = `${shortHash(hit.digest)}.npy`;
  const fact = (name, ...content) => element("div", element("dt", name), element("dd", ...content));
  const labels = fact("Labels", ...labelLines(hit.labels));
  const frame = HAS_PREVIEWS && hit.labels.length && pictureButton(hit, () => labels.replaceWith(fact("Labels", ...picturedLines(hit))));
  byId("entry").replaceChildren(...[
    frame,
    element("div",
      element("div", ...describeOrigin(hit), ` in ${formatDuration(hit.lookupMs)}`, element("small", hit.digest)),
      element("dl", fact("Encoder", hit.encoder), fact("Shape", hit.shape), labels)),
    link,
  ].filter(Boolean));
}

function showMiss(digits, choice, holders, onChoose) {
  const buttons = holders.map(name => {
    const button = element("button", `Use ${name}`);
    button.addEventListener("click", () => onChoose(name));
    return button;
  });
  byId("entry").replaceChildren(...(buttons.length ? [element("div.controls", ...buttons)] : []));
  const miss = `Miss: ${shortHash(digits)} is not cached`;
  if (holders.length) return `${miss} for ${choice || "the default encoder"}. It is cached by ${holders.join(", ")}.`;
  return sentences(`${miss}.`, digits.length < WHOLE_DIGITS && "A short hash is sought only on the devices. The cloud needs the whole one.");
}

function clearEntry() {
  URL.revokeObjectURL(byId("entry").querySelector("a")?.href);
  byId("entry").replaceChildren();
}
