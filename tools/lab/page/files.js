"use strict";

// A session file has the JSON of a session, with two more fields: `at` is the time to show, and `madkv` the version of
// MadKV. Files of earlier versions lack both.

const FILE_BYTES_MAX = 10_000_000;

function saveFile({ session, at, version }) {
  const text = JSON.stringify({ ...session, at, madkv: version }, null, 1);
  const link = make("a");
  link.href = URL.createObjectURL(new Blob([text], { type: "application/json" }));
  link.download = "raft-session.json";
  link.click();
  URL.revokeObjectURL(link.href);
}

// Return the JSON value in a file.
async function readFile(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`it is larger than the limit of ${FILE_BYTES_MAX / 1e6} MB`);
  const reader = new FileReader(); // Unlike `file.text()`, it recognises the UTF-16 that some editors write.
  await new Promise((resolve, reject) => {
    reader.onload = resolve;
    reader.onerror = () => reject(new Error(`it is not readable (${reader.error.message})`));
    reader.readAsText(file);
  });
  if (!reader.result) throw new Error("it is empty");
  try {
    return JSON.parse(reader.result);
  } catch (error) {
    throw new Error(`it is not JSON (${error.message})`);
  }
}

// Convert the JSON value of a file to the content of a link. Python validates the session itself.
function decodeFile(value) {
  const { at, madkv, ...session } = value ?? {};
  if (at !== undefined && !isTime(at)) throw new Error("`at` must be an integer from 0");
  if (madkv !== undefined && !isVersion(madkv)) throw new Error("`madkv` must be a version, such as 0.12.0");
  return { session, at: at ?? session.ends, version: madkv };
}
