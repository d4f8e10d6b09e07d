// Says which files and cameras an image came from, as cli/support/label_text.py does.

const PRINTED_DIGITS = 12;  // See protocol/keys.py.

const digitsOf = digest => digest.replace("sha256:", "");
const shortHash = digest => digitsOf(digest).slice(0, PRINTED_DIGITS);

/** Decodes a percent-encoded path. Bytes that are not UTF-8 become `\xe9`, as in the output of commands. */
function decodePath(quoted) {
  return quoted.replace(/%[c-f][\da-f](%[89ab][\da-f])*|%[\da-f]{2}/gi, bytes => {
    try {
      return decodeURIComponent(bytes);
    } catch {
      return bytes.toLowerCase().replaceAll("%", "\\x");
    }
  });
}

/** Returns the HOST:FOLDER and the name of a file. A stored name is relative to a directory that nobody knows. */
function locate({name = "", uri = ""}) {
  const [, host, path] = uri.match(/^file:\/\/([^/]*)(\/.*)$/s) ?? [];
  const whole = path ? decodePath(host ? `${host}:${path}` : path) : name.replace(/\\udc([89a-f][\da-f])/g, "\\x$1");
  const [, folder, file] = whole.match(/^(.*\/)([^/]+)$/s) ?? [null, "", whole];
  return {folder, file};
}

const labelTitle = label => [label.camera, locate(label).file].filter(Boolean).join(" · ");

/** A list of results cuts a long name short, so the tooltip has all of it. */
const nameElement = name => Object.assign(element("strong.name", name), {title: name});

function labelLine(label) {
  const {time, last_time: lastTime} = label;
  const period = time && `${formatTime(time)}${lastTime > time ? ` to ${formatTime(lastTime)}` : ""}`;
  return element("div", nameElement(labelTitle(label)),
    element("small", [locate(label).folder, period].filter(Boolean).join(" · ")));
}

const labelLines = labels => labels.length ? labels.map(labelLine) : ["No label"];

/** Returns what to call a result. `pictured` is the label of the file that its picture came from. */
function nameOf({digest, labels = [], pictured = labels[0]}) {
  return pictured ? labelTitle(pictured) : shortHash(digest);
}
