"use strict";

// The search reads a leading dash as "without this word", so `--join` would find nothing. Remove an option's dashes.
document.querySelector(".md-search__input").addEventListener("input", ({ target }) => {
  const options = [...target.value.matchAll(/(^|\s)--(?=\w)/g)];
  for (const { index, 1: space } of options.reverse()) target.setRangeText("", index + space.length, index + space.length + 2);
});
