// Fetches the previews that `edgecache browse` adds to this page. A node itself has no images.

const HAS_PREVIEWS = document.documentElement.dataset.previews === "on";
// A browser opens six connections to a host. The others stay free for searches, figures and an enlarged picture.
const PREVIEW_REQUESTS_MAX = 3;

const waitingFrames = new Set(), frameLoaders = new WeakMap();
let previewRequests = 0;

const frameObserver = new IntersectionObserver(entries => {
  for (const {target, isIntersecting} of entries) {
    if (isIntersecting) waitingFrames.add(target);
    else waitingFrames.delete(target);
  }
  loadWaitingFrames();
}, {rootMargin: "50%"});

/** Returns an image element for a result, or the reason why there is none. It also sets the result's `pictured`. */
async function fetchPicture(match, size) {
  const image = new Image();
  image.alt = "";
  image.draggable = false;  // Dropping it on this page would search by the preview instead of the file.
  try {
    const response = await request(`previews/${match.digest}/${size}`), blob = await response.blob();
    await new Promise((onload, onerror) => Object.assign(image, {onload, onerror, src: URL.createObjectURL(blob)}));
    const label = response.headers.get("EdgeCache-Label");
    if (label) match.pictured = JSON.parse(decodeURIComponent(label));
    return image;
  } catch (error) {
    return error.message ?? "The picture cannot be shown";
  } finally {
    URL.revokeObjectURL(image.src);
  }
}

/** Lists a result's labels, starting with the file in its picture. The other files may have changed since. */
function picturedLines({labels, pictured}) {
  if (!pictured) return labelLines(labels);
  const others = labels.filter(label => JSON.stringify(label) !== JSON.stringify(pictured));
  return [labelLine(pictured), ...others.map(label => element("small", `Also indexed as ${labelTitle(label)}`))];
}

/** Returns a button that enlarges a result. It gets its picture when it is about to scroll into view. */
function pictureButton(match, onLoad) {
  const frame = element("button.frame");
  frame.title = `Enlarge ${nameOf(match)}`;
  frame.addEventListener("click", () => showEnlarged(match));
  frameLoaders.set(frame, async () => {
    frame.replaceChildren(await fetchPicture(match, "small"));
    frame.title = `Enlarge ${nameOf(match)}`;
    onLoad();
  });
  frameObserver.observe(frame);
  return frame;
}

function loadWaitingFrames() {
  for (const frame of waitingFrames) {
    if (previewRequests >= PREVIEW_REQUESTS_MAX) return;
    waitingFrames.delete(frame);
    frameObserver.unobserve(frame);
    previewRequests++;
    frameLoaders.get(frame)().then(() => {
      previewRequests--;
      loadWaitingFrames();
    });
  }
}

function forgetFrames() {
  frameObserver.disconnect();
  waitingFrames.clear();
}
