"use strict";

// The theme's search takes each word of a query as a prefix, so the "a" of a question would match almost any page. It also
// takes punctuation as an operator or as part of a word, so `--join` and "lock?" would match none.

const STOP_WORDS = new Set(
  `a about an and are as at be by can could did do does for from how i if in is it make me my need of on or s should t take
  that the there this to use want was we what when where which why will with would you`.split(/\s+/),
);

// Return the words that say what the reader looks for. Double quotes stay, because they make a word required.
function keywords(query) {
  const words = query.replace(/[^\w"]+/g, " ");
  const kept = words.replace(/\w+/g, (word) => (STOP_WORDS.has(word.toLowerCase()) ? "" : word));
  return /\w/.test(kept) ? kept : words;
}

// The field shows the query as it was typed, and gives scripts its keywords.
const { get, set } = Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, "value");
const field = document.querySelector(".md-search__input");
Object.defineProperty(field, "value", { get: () => keywords(get.call(field)), set });
