// Requests to the node that served this page.

const POLL_TIMEOUT_MS = 8000;
// A proxy may serve the page under a path prefix, with or without a final slash, and several nodes under one origin.
const NODE_URL = location.origin + location.pathname.replace(/\/$/, "");
const TOKEN_KEY = `token ${NODE_URL}`;
const NOT_RESPONDING = "The node is not responding";
const BROWSE_IS_OLDER = "edgecache browse is older than this node. Upgrade edgecache on the device that runs it.";
const GATEWAY_STATUSES = [502, 503, 504];
const NPY_HEADER_BYTES = 256;

const hasToken = () => Boolean(sessionStorage.getItem(TOKEN_KEY));

/** A failed request. `status` is 0 without a response, and `code` is empty unless the node itself has refused it. */
class ApiError extends Error {
  constructor(status, message, code = "") {
    super(message);
    this.status = status;
    this.code = code;
    this.isOutage = !code && [0, ...GATEWAY_STATUSES].includes(status);
  }
}

function describeProblem(status, {code, detail}) {
  if (Object.hasOwn(MESSAGES, code)) return MESSAGES[code];
  if (status === 401) return NEEDS_TOKEN;
  if (!code && GATEWAY_STATUSES.includes(status)) return NOT_RESPONDING;
  if (!code && HAS_PREVIEWS && detail) return detail;  // `edgecache browse` words its own refusals for this page.
  if (status === 413) return "The proxy in front of the node refuses a file this large. Choose a smaller one.";
  if (HAS_PREVIEWS && [404, 405].includes(status)) return BROWSE_IS_OLDER;
  return `The request was refused with HTTP status ${status}`;
}

/** Returns a successful response, or throws an ApiError with a message for the reader. Empty parameters are omitted. */
async function request(path, parameters = {}, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY), headers = {...options.headers};
  if (token) headers.Authorization = `Bearer ${token}`;
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  const response = await fetch(`${NODE_URL}/${path}${query && `?${query}`}`, {...options, headers, cache: "no-store"}).catch(() => {
    throw new ApiError(0, HAS_PREVIEWS ? "edgecache browse is not responding" : NOT_RESPONDING);
  });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw new ApiError(response.status, describeProblem(response.status, problem), problem.code);
}

async function poll(path) {
  return (await request(path, {}, {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)})).json();
}

/** Returns the query parameters that select NAME@VERSION, or the default encoder for an empty `choice`. */
function parseEncoder(choice) {
  const [encoder, ...version] = choice.split("@");
  return {encoder, version: version.join("@")};
}

/** Sends a request for features, and returns them as an .npy file with their shape and source. */
async function requestFeatures(path, choice, options) {
  const started = performance.now();
  const response = await request(path, parseEncoder(choice), options);
  const npy = await response.blob();
  const header = name => response.headers.get(`EdgeCache-${name}`);
  const [, tokens, dim] = /'shape': \((\d+), ?(\d+)\)/.exec(await npy.slice(0, NPY_HEADER_BYTES).text()) ?? [];
  return {
    npy,
    shape: tokens && `${tokens} × ${dim}`,
    digest: header("Digest"),
    encoder: header("Encoder"),
    source: header("Source"),
    node: decodeURIComponent(header("Node")),
    lookupMs: Number(/dur=([\d.]+)/.exec(response.headers.get("Server-Timing"))?.[1]),
    totalMs: performance.now() - started,
  };
}

/** Returns whether an encoder is known to have an image's features. The node does not count this as a request. */
function isCached(digest, choice) {
  return request(`v1/features/${digest}`, parseEncoder(choice), {method: "HEAD"}).then(() => true, () => false);
}

/** Looks up features without letting the node count a miss. A search explains one just as well, and is not counted. */
async function requestIfCached(digest, choice) {
  if (!await isCached(digest, choice)) await request(`v1/features/${digest}/similar`, {...parseEncoder(choice), k: 1});
  return requestFeatures(`v1/features/${digest}`, choice);
}

/** Gets or computes the features of a Blob. A read-only token can only look them up. */
async function fetchFeatures(blob, choice) {
  try {
    const headers = {"Content-Type": "application/octet-stream", "EdgeCache-Query": "true"};
    return await requestFeatures("v1/features", choice, {method: "POST", body: blob, headers});
  } catch (error) {
    if (error.code !== "insufficient_scope") throw error;
    const digest = sha256(new Uint8Array(await blob.arrayBuffer()));
    return requestIfCached(digest, choice).catch(miss => { throw miss.status === 404 ? error : miss; });
  }
}
