"use strict";

// A link to a session ends with "#session=" and the JSON of { session, at, version }, deflated and in base64url. `at` is
// the time to show, and `version` that of MadKV. Browsers do not send this part of an address to the server.

const LINK_PREFIX = "session=";
const LINK_CHARACTERS_MAX = 32_000;
const SESSION_BYTES_MAX = 160_000; // as JSON without white space: enough for a session with the most steps

const isTime = (at) => Number.isInteger(at) && at >= 0;
// The version appears in a message, so a link must not be able to put a sentence there.
const isVersion = (version) => /^\d[\w.+]{0,19}$/.test(version);

const transform = (content, stream) => new Blob([content]).stream().pipeThrough(stream);

async function encodeLink(content) {
  const bytes = new Uint8Array(await new Response(transform(JSON.stringify(content), new CompressionStream("deflate"))).arrayBuffer());
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  const fragment = LINK_PREFIX + base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  if (fragment.length > LINK_CHARACTERS_MAX) throw new Error("This session is too long for a link. Save it as a file instead.");
  return fragment;
}

// Return the content of a link. Python validates the session itself, as it does for a file.
async function decodeLink(fragment) {
  if (!fragment.startsWith(LINK_PREFIX)) throw new Error("This link names no scenario or session. The menu lists the scenarios.");
  const tooLarge = new Error("This link is too large for a session of the laboratory.");
  const damaged = new Error("This link is damaged. Check that it was copied completely.");
  if (fragment.length > LINK_CHARACTERS_MAX) throw tooLarge;
  try {
    const base64 = fragment.slice(LINK_PREFIX.length).replaceAll("-", "+").replaceAll("_", "/");
    const json = await inflate(Uint8Array.from(atob(base64), (character) => character.charCodeAt(0)));
    if (json === null) throw tooLarge;
    const { session, at, version } = JSON.parse(json);
    if (!isTime(at) || !isVersion(version)) throw damaged;
    return { session, at, version };
  } catch (error) {
    throw error === tooLarge ? tooLarge : damaged;
  }
}

// Return the text, or null as soon as it exceeds the limit: deflate can expand its input a thousandfold.
async function inflate(bytes) {
  const reader = transform(bytes, new DecompressionStream("deflate")).getReader();
  const chunks = [];
  for (let size = 0; size <= SESSION_BYTES_MAX; size += chunks.at(-1).length) {
    const { done, value } = await reader.read();
    if (done) return new Blob(chunks).text();
    chunks.push(value);
  }
  await reader.cancel();
  return null;
}
