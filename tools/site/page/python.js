// Python in a worker, so that the page stays responsive and can stop it.

import constants from "./constants.js"; // written by the build

export class Python {
  #worker;
  #ready;

  // `onLoading` gets a sentence about the progress, and the fraction that is downloaded, or null after the download.
  constructor(onLoading) {
    const megabytes = (bytes) => (bytes / 1e6).toFixed(1);
    const total = constants.downloadBytes;
    let bytes = 0;
    this.#ready = new Promise((resolve, reject) => {
      const fail = (why) => reject(new Error(`Python could not be loaded: ${why}.`));
      if (location.protocol === "file:") return fail("this page must come from a web server, not from a file");
      if (!window.WebAssembly) return fail("WebAssembly is turned off in this browser");
      this.#worker = new Worker(new URL("python/worker.js", import.meta.url), { type: "module" });
      this.#worker.onerror = () => fail("its scripts could not be downloaded, or this browser is too old");
      this.#worker.onmessage = ({ data }) => {
        if (data.failure) return fail(data.failure);
        if (data.isReady) return resolve();
        bytes += data.downloadedBytes;
        if (bytes < total) onLoading(`Downloading Python: ${megabytes(bytes)} of ${megabytes(total)} MB`, bytes / total);
        else onLoading("Starting Python…", null);
      };
    });
    this.#ready.catch(() => {}); // `call` reports it
  }

  // Call a function of tools/site/worker.py.
  async call(name, request, onProgress) {
    await this.#ready;
    const { port1, port2 } = new MessageChannel();
    this.#worker.postMessage({ name, request }, [port2]);
    const { result, error } = await new Promise((resolve) => {
      port1.onmessage = ({ data }) => ("progress" in data ? onProgress(data.progress) : resolve(data));
    });
    port1.close();
    if (error) throw new Error(error);
    return result;
  }

  // Calls in progress never return.
  terminate() {
    this.#worker?.terminate();
  }
}

export const urlOfPage = (html) => URL.createObjectURL(new Blob([html], { type: "text/html;charset=utf-8" }));
