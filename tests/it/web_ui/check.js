// What every page must have, as a function's body: returns a sentence for each thing that it lacks.
const wrong = [];
const all = (what, from = document) => Array.from(from.querySelectorAll(what));
const told = (one) => one.outerHTML.slice(0, 120);
const hidden = (one) => one.closest("[hidden], [aria-hidden=true]") || one.getClientRects().length === 0;
const named = (one) => (one.getAttribute("aria-label") || one.textContent || "").trim() !== "";

if (document.documentElement.lang !== "en") wrong.push("the page has no language");
if (!document.title.trim() || document.title.startsWith(" ")) wrong.push("the page has no title");
if (all("h1").length !== 1) wrong.push(`${all("h1").length} headings of the first level`);
if (all("main").length !== 1 || !document.querySelector("nav[aria-label]")) wrong.push("landmarks are missing");
const first = document.querySelector("a[href], button, input");
if (!first || first.getAttribute("href") !== "#main") wrong.push("the first link does not skip to the content");

let level = 0;
for (const one of all("h1, h2, h3, h4")) {
  const next = Number(one.tagName[1]);
  if (next > level + 1) wrong.push(`a heading of level ${next} after ${level}: ${told(one)}`);
  level = next;
}
const ids = new Set();
for (const one of all("[id]")) {
  if (ids.has(one.id)) wrong.push(`two elements are called ${one.id}`);
  ids.add(one.id);
}
for (const one of all("[aria-labelledby]")) {
  if (!ids.has(one.getAttribute("aria-labelledby"))) wrong.push(`labelled by nothing: ${told(one)}`);
}
for (const one of all("table")) {
  if (one.closest(".prose")) continue;
  if (!one.caption || !one.caption.textContent.trim()) wrong.push(`a table without a caption: ${told(one)}`);
  if (all("th:not([scope])", one).length) wrong.push(`a heading of a table without scope: ${told(one)}`);
}
for (const one of all("input:not([type=hidden]), select, textarea")) {
  if (!one.labels.length && !one.getAttribute("aria-label")) wrong.push(`a field without a label: ${told(one)}`);
}
for (const one of all("a[href], button, summary")) {
  if (!named(one)) wrong.push(`nobody can say what this is called: ${told(one)}`);
}
for (const one of all("svg")) {
  if (one.getAttribute("aria-hidden") !== "true" && !one.getAttribute("aria-label")) wrong.push(`a picture without words: ${told(one)}`);
}
for (const one of all("main *")) {
  const style = getComputedStyle(one);
  const moves = /auto|scroll/.test(style.overflowX) && one.scrollWidth > one.clientWidth + 1;
  if (moves && one.tabIndex < 0 && !/TEXTAREA|INPUT/.test(one.tagName)) wrong.push(`it moves, but not by keys: ${told(one)}`);
}
const page = document.documentElement;
if (page.scrollWidth > page.clientWidth) wrong.push(`the page is ${page.scrollWidth} wide in a window of ${page.clientWidth}`);
if (all("[style], style, script:not([src])").length) wrong.push("something is inline that the policy forbids");

// Contrast, as the guidelines count it: 4.5 to 1, 3 to 1 of large letters.
const rgb = (text) => text.match(/[\d.]+/g).map(Number);
const light = ([r, g, b]) => {
  const part = (value) => (value /= 255) <= 0.03928 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
  return 0.2126 * part(r) + 0.7152 * part(g) + 0.0722 * part(b);
};
const behind = (one) => {
  for (; one; one = one.parentElement) {
    const colour = rgb(getComputedStyle(one).backgroundColor);
    if (colour.length < 4 || colour[3] > 0.99) return colour;
  }
  return [255, 255, 255];
};
const dark = matchMedia("(prefers-color-scheme: dark)").matches;
if (dark !== light(behind(document.body)) < 0.2) wrong.push(`the page is not ${dark ? "dark" : "light"}`);
const seen = new Set();
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
  const one = texts.currentNode.parentElement;
  if (!texts.currentNode.data.trim() || hidden(one) || one.closest("svg, script, option")) continue;
  const style = getComputedStyle(one);
  const [a, b] = [light(rgb(style.color)), light(behind(one))].sort((x, y) => y - x);
  const contrast = (a + 0.05) / (b + 0.05);
  const size = parseFloat(style.fontSize);
  const least = size >= 24 || (size >= 18.6 && Number(style.fontWeight) >= 700) ? 3 : 4.5;
  const key = `${style.color} on ${behind(one)}`;
  if (contrast < least && !seen.has(key)) wrong.push(`${contrast.toFixed(1)} to 1, ${key}: ${told(one)}`);
  seen.add(key);
}
return wrong;
