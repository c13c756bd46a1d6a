// Accessibility and layout checks. Runs as a function body and returns a message per violation.
const violations = [];
const all = (selector, from = document) => Array.from(from.querySelectorAll(selector));
const describe = (element) => element.outerHTML.slice(0, 120);
const hidden = (element) => element.closest("[hidden], [aria-hidden=true]") || element.getClientRects().length === 0;
const named = (element) => (element.getAttribute("aria-label") || element.textContent || "").trim() !== "";

if (document.documentElement.lang !== "en") violations.push("the page has no language");
if (!document.title.trim() || document.title.startsWith(" ")) violations.push("the page has no title");
if (all("h1").length !== 1) violations.push(`${all("h1").length} h1 headings; expected one`);
if (all("main").length !== 1 || !document.querySelector("nav[aria-label]")) violations.push("landmarks are missing");
const first = document.querySelector("a[href], button, input");
if (!first || first.getAttribute("href") !== "#main") violations.push("the first link does not skip to the content");

let level = 0;
for (const element of all("h1, h2, h3, h4")) {
  const next = Number(element.tagName[1]);
  if (next > level + 1) violations.push(`a heading of level ${next} after ${level}: ${describe(element)}`);
  level = next;
}
const ids = new Set();
for (const element of all("[id]")) {
  if (ids.has(element.id)) violations.push(`duplicate id: ${element.id}`);
  ids.add(element.id);
}
for (const element of all("[aria-labelledby]")) {
  if (!ids.has(element.getAttribute("aria-labelledby"))) violations.push(`aria-labelledby target is missing: ${describe(element)}`);
}
for (const element of all("table")) {
  if (element.closest(".prose")) continue;
  if (!element.caption || !element.caption.textContent.trim()) violations.push(`a table without a caption: ${describe(element)}`);
  if (all("th:not([scope])", element).length) violations.push(`a table header without scope: ${describe(element)}`);
}
for (const element of all("input:not([type=hidden]), select, textarea")) {
  if (!element.labels.length && !element.getAttribute("aria-label")) violations.push(`a field without a label: ${describe(element)}`);
}
for (const element of all("a[href], button, summary")) {
  if (!named(element)) violations.push(`no accessible name: ${describe(element)}`);
}
for (const element of all("svg")) {
  if (element.getAttribute("aria-hidden") !== "true" && !element.getAttribute("aria-label")) violations.push(`an image without a text alternative: ${describe(element)}`);
}
for (const element of all("main *")) {
  const style = getComputedStyle(element);
  const scrolls = /auto|scroll/.test(style.overflowX) && element.scrollWidth > element.clientWidth + 1;
  if (scrolls && element.tabIndex < 0 && !/TEXTAREA|INPUT/.test(element.tagName)) violations.push(`a scrollable region is not keyboard accessible: ${describe(element)}`);
}
const page = document.documentElement;
if (page.scrollWidth > page.clientWidth) violations.push(`the page is ${page.scrollWidth} wide in a window of ${page.clientWidth}`);
// uPlot sets styles through the CSS object model, which the policy allows.
if (all("[style]:not(.uplot *), style, script:not([src])").length) violations.push("inline style or script violates the CSP");

// WCAG contrast: at least 4.5:1, or 3:1 for large text.
const rgb = (text) => text.match(/[\d.]+/g).map(Number);
const luminance = ([r, g, b]) => {
  const part = (value) => (value /= 255) <= 0.03928 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4;
  return 0.2126 * part(r) + 0.7152 * part(g) + 0.0722 * part(b);
};
const background = (element) => {
  for (; element; element = element.parentElement) {
    const colour = rgb(getComputedStyle(element).backgroundColor);
    if (colour.length < 4 || colour[3] > 0.99) return colour;
  }
  return [255, 255, 255];
};
const dark = matchMedia("(prefers-color-scheme: dark)").matches;
if (dark !== luminance(background(document.body)) < 0.2) violations.push(`the page is not ${dark ? "dark" : "light"}`);
const seen = new Set();
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
  const element = texts.currentNode.parentElement;
  if (!texts.currentNode.data.trim() || hidden(element) || element.closest("svg, script, option")) continue;
  const style = getComputedStyle(element);
  const [a, b] = [luminance(rgb(style.color)), luminance(background(element))].sort((x, y) => y - x);
  const contrast = (a + 0.05) / (b + 0.05);
  const size = parseFloat(style.fontSize);
  const minimum = size >= 24 || (size >= 18.6 && Number(style.fontWeight) >= 700) ? 3 : 4.5;
  const key = `${style.color} on ${background(element)}`;
  if (contrast < minimum && !seen.has(key)) violations.push(`${contrast.toFixed(1)} to 1, ${key}: ${describe(element)}`);
  seen.add(key);
}
return violations;
