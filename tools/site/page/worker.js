// Loads Python, and then calls a function of tools/site/worker.py for each request. python.js is the other end.

import { loadPyodide } from "./pyodide.js";
import createPyodideModule from "./pyodide.asm.js";

// Pyodide has no callback for progress, and never returns if its download fails, so its requests are observed here.
const plainFetch = fetch;
self.fetch = async (url) => {
  const name = String(url).split("/").at(-1);
  const fail = () => postMessage({ failure: `${name} could not be downloaded` });
  const response = await plainFetch(url, { cache: "no-cache" }).catch(() => null);
  if (!response?.ok) return new Promise(fail);
  const { readable, writable } = new TransformStream({
    transform(chunk, controller) {
      postMessage({ downloadedBytes: chunk.length });
      controller.enqueue(chunk);
    },
  });
  response.body.pipeTo(writable).catch(fail);
  // WebAssembly must have its media type, which not every file server knows.
  return new Response(readable, { headers: name.endsWith(".wasm") ? { "content-type": "application/wasm" } : {} });
};

try {
  const archive = fetch("madkv.zip").then((response) => response.arrayBuffer());
  const python = await loadPyodide({ indexURL: new URL(".", location.href).href, createPyodideModule });
  python.unpackArchive(await archive, "zip", { extractDir: "/madkv" });
  python.runPython("import sys; sys.path.insert(0, '/madkv'); sys.dont_write_bytecode = True");
  const functions = python.pyimport("tools.site.worker");
  onmessage = ({ data: { name, request }, ports: [port] }) => {
    try {
      port.postMessage(JSON.parse(functions[name](JSON.stringify(request), (progress) => port.postMessage({ progress }))));
    } catch (error) {
      port.postMessage({ error: `Python failed: ${error.message.trim().split("\n").at(-1)}` });
    }
  };
  postMessage({ isReady: true });
} catch (error) {
  postMessage({ failure: error.message });
}
