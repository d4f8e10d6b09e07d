// Fetches the previews that `edgecache browse` adds to this page. A node itself has no images.

const HAS_PREVIEWS = document.documentElement.dataset.previews === "on";
// A browser opens six connections to a host. The others stay free for searches, figures and an enlarged picture.
const PREVIEW_REQUESTS_MAX = 3;

const waitingFrames = new Set();
let previewRequests = 0;

const frameObserver = new IntersectionObserver(entries => {
  for (const {target, isIntersecting} of entries) {
    if (isIntersecting) waitingFrames.add(target);
    else waitingFrames.delete(target);
  }
  loadWaitingFrames();
}, {rootMargin: "50%"});

/** Returns an image element for a search result, or the reason why there is none. */
async function fetchPicture(digest, size) {
  const image = new Image();
  image.alt = "";
  image.draggable = false;  // Dropping it on this page would search by the preview instead of the file.
  try {
    const blob = await (await request(`previews/${digest}/${size}`)).blob();
    await new Promise((onload, onerror) => Object.assign(image, {onload, onerror, src: URL.createObjectURL(blob)}));
    return image;
  } catch (error) {
    return error.status ? error.message : "edgecache browse is not responding";
  } finally {
    URL.revokeObjectURL(image.src);
  }
}

/** Returns a button that gets its picture when it is about to scroll into view. */
function lazyFrame(digest) {
  const frame = element("button.frame");
  frame.value = digest;
  frameObserver.observe(frame);
  return frame;
}

function loadWaitingFrames() {
  for (const frame of waitingFrames) {
    if (previewRequests >= PREVIEW_REQUESTS_MAX) return;
    waitingFrames.delete(frame);
    frameObserver.unobserve(frame);
    previewRequests++;
    fetchPicture(frame.value, "small").then(picture => {
      frame.replaceChildren(picture);
      previewRequests--;
      loadWaitingFrames();
    });
  }
}

function forgetFrames() {
  frameObserver.disconnect();
  waitingFrames.clear();
}
