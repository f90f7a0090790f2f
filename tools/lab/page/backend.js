"use strict";

// Requests to the local server. The static site replaces this file with one that runs Python in the browser.

const get = async (path) => (await fetch(path)).json();

async function post(path, fields) {
  const request = fetch(path, { method: "POST", body: new URLSearchParams(fields) });
  const response = await request.catch(() => Promise.reject(new Error("No response. Is the laboratory still running?")));
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  return response.json();
}
