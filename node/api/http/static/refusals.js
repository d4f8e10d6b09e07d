// Words each code of protocol/problems.py. The node's own explanations are for programmers, and name HTTP parameters,
// ports or curl commands, so the page never shows them.

const NEEDS_TOKEN = HAS_PREVIEWS
  ? "The node does not accept edgecache browse. Start it again with --cluster-key FILE, or set EDGECACHE_TOKEN."
  : "The node requires a token. Sign in again.";
const OTHER_RELEASE = "The node does not understand this page. Reload it, and upgrade edgecache on every device if that does not help.";

const MESSAGES = {
  invalid_request: "The node cannot use this search. Check the text and the filter.",
  unknown_parameter: OTHER_RELEASE,
  unknown_field: OTHER_RELEASE,
  ambiguous_encoder: "Several encoders could serve this search. Choose one from the list.",
  not_searchable: "The entries of this encoder cannot be searched. Choose another from the list.",
  unauthorized: NEEDS_TOKEN,
  token_required: NEEDS_TOKEN,
  token_invalid: NEEDS_TOKEN,
  forbidden: "The node does not admit this address or this user. Run edgecache browse on the node's own device.",
  insufficient_scope: "Not cached. This token is read-only, so it cannot encode. Use one from: edgecache key token --search FILE",
  not_found: "No reachable device has the features of this image. Search again.",
  unknown_encoder: "No device runs this encoder. Choose another, or start a node with --encoder.",
  unknown_path: OTHER_RELEASE,
  method_not_allowed: OTHER_RELEASE,
  not_acceptable: OTHER_RELEASE,
  body_timeout: "The upload was too slow. Check the connection, or choose a smaller file.",
  conflict: "These features come from different encoders. Choose one from the list.",
  stale_version: "This version of the encoder has been replaced. Choose another from the list.",
  dimension_mismatch: "These features differ in width from the others of their encoder. Choose another from the list.",
  too_many_labels: "This image cannot have any more labels. Remove one first.",
  fence_expired: "The request reached the node too late. Try again.",
  too_large: "This image is too large. Scale it down, or save it as JPEG.",
  unsupported_format: "The node cannot read this format. Save the picture as JPEG, PNG or WebP.",
  not_an_image: "This file is not an image. Choose a JPEG, PNG or WebP file.",
  corrupt_data: "The node finds no readable image in this file. Choose a complete JPEG, PNG or WebP file.",
  busy: "The node is busy with other requests. Try again in a moment.",
  internal_error: "The node has run into a bug. Report it with the traceback in the node's log.",
  unavailable: "The node is starting, stopping or overloaded. Try again in a moment.",
  encoder_unavailable: "No reachable device can run this encoder now. Check the devices on this page, or start a node with --encoder.",
  encoder_overloaded: "The encoder is busy with other images. Try again in a moment.",
  timeout: "The node did not finish in time. Try again.",
  inconclusive_miss: "A device or the cloud may have this image, but does not respond. Try again in a moment.",
  not_stored: "The node has no room to store this. Free some space on its device.",
};

// A node treats a description as a kind of image, so the same code means something else for it.
const NO_TEXT_SEARCH = "This encoder cannot search by description or by file name. Drop an image or paste a hash instead. "
  + "Descriptions need a node with --encoder siglip2-base and the text extra.";
const TEXT_MESSAGES = {
  too_large: "This description is too long. Shorten it to a sentence or two.",
  unsupported_format: NO_TEXT_SEARCH,
  corrupt_data: NO_TEXT_SEARCH,
};

// A node that has lost its encoder refuses an image with any of these, depending on what it still knows of the encoder.
const NO_ENCODER_CODES = ["encoder_unavailable", "unknown_encoder", "inconclusive_miss", "timeout"];
