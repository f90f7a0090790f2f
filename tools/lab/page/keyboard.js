"use strict";

// Keyboard shortcuts. A click leaves the focus on a control, but the user still expects Space to run, not to repeat the
// click. So a control keeps the keys that operate it only if it was focused with the keyboard.

const TEXT_FIELDS = "textarea, [contenteditable], input:not([type=range], [type=file])";

function isOperatedBy(control, key) {
  if (control.matches("select")) return true; // Letters search its options.
  if (control.matches("[type=range]")) return key.startsWith("Arrow");
  return key === " " && control.matches("button, summary, [role=button]");
}

// `shortcuts` maps a key to its handler.
function bindShortcuts(shortcuts) {
  let clicked = null; // the element under the last click, until the user presses Tab
  const listen = (type, handler) => document.addEventListener(type, handler, { capture: true });
  listen("pointerdown", ({ target }) => (clicked = target));
  listen("keydown", (event) => {
    const { target } = event;
    const key = event.key.length === 1 ? event.key.toLowerCase() : event.key;
    if (key === "Tab") clicked = null;
    if (!(key in shortcuts) || event.ctrlKey || event.altKey || event.metaKey || target.matches(TEXT_FIELDS)) return;
    const wasClicked = target.contains(clicked);
    if (!wasClicked && isOperatedBy(target, key)) return;
    event.preventDefault();
    event.stopPropagation();
    if (wasClicked) target.blur(); // Some browsers activate a focused button when Space is released.
    if (!(event.repeat && key === " ")) shortcuts[key]();
  });
}
