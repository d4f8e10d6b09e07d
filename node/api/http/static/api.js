// Requests to the node that served this page.

const POLL_TIMEOUT_MS = 8000;
// A proxy may serve the page under a path prefix, with or without a final slash, and several nodes under one origin.
const NODE_URL = location.origin + location.pathname.replace(/\/$/, "");
const TOKEN_KEY = `token ${NODE_URL}`;

class ApiError extends Error {
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** Returns a successful response, or throws an ApiError with the node's explanation. Empty parameters are omitted. */
async function request(path, parameters = {}, options = {}) {
  const token = sessionStorage.getItem(TOKEN_KEY), headers = {...options.headers};
  if (token) headers.Authorization = `Bearer ${token}`;
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  const response = await fetch(`${NODE_URL}/${path}${query && `?${query}`}`, {...options, headers, cache: "no-store"});
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw new ApiError(response.status, problem.detail ?? `HTTP status ${response.status}`, problem.code);
}

async function poll(path) {
  return (await request(path, {}, {signal: AbortSignal.timeout(POLL_TIMEOUT_MS)})).json();
}

/** Gets or computes the features of a Blob, and returns their origin. A read-only token can only look them up. */
async function fetchFeatures(blob, encoder) {
  let response, started = performance.now();
  try {
    const headers = {"Content-Type": "application/octet-stream", "EdgeCache-Query": "true"};
    response = await request("v1/features", encoder, {method: "POST", body: blob, headers});
  } catch (error) {
    if (error.code !== "insufficient_scope") throw error;
    const digest = sha256(new Uint8Array(await blob.arrayBuffer()));
    started = performance.now();
    response = await request(`v1/features/${digest}`, encoder).catch(miss => {
      throw miss.status === 404 ? new ApiError(403, `Not cached. ${error.message}`, error.code) : miss;
    });
  }
  await response.arrayBuffer();
  const header = name => response.headers.get(`EdgeCache-${name}`);
  return {
    digest: header("Digest"),
    source: header("Source"),
    node: decodeURIComponent(header("Node")),
    lookupMs: Number(/dur=([\d.]+)/.exec(response.headers.get("Server-Timing"))?.[1]),
    totalMs: performance.now() - started,
  };
}
