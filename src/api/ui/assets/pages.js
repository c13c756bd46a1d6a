// Refreshes <main data-live="SECONDS"> at the given interval. Pages also work without JavaScript.
// Refreshing pauses while the tab is hidden or the user is interacting with the content.
"use strict";

(function () {
  const main = document.querySelector("main[data-live]");
  if (!main) return;
  const seconds = Number(main.dataset.live);
  let busy = false;

  function isInteracting() {
    const focused = document.activeElement;
    const selection = document.getSelection();
    const edited = Array.from(main.querySelectorAll("input, textarea, select")).some(function (field) {
      if (field.type === "hidden") return false;
      if (field.type === "radio" || field.type === "checkbox") return field.checked !== field.defaultChecked;
      if (field.options) return Array.from(field.options).some((element) => element.selected !== element.defaultSelected) && field.value !== "";
      return field.value !== field.defaultValue;
    });
    return edited || (focused && focused !== main && main.contains(focused)) || (selection && !selection.isCollapsed);
  }

  async function refresh() {
    if (busy || document.hidden || isInteracting()) return;
    busy = true;
    try {
      const response = await fetch(location.href, { headers: { accept: "text/html" }, redirect: "error" });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const fresh = response.ok && page.querySelector("main");
      if (fresh && !isInteracting()) {
        const offsets = Array.from(main.querySelectorAll(".wide"), (element) => element.scrollLeft);
        const open = new Set(Array.from(main.querySelectorAll("details[open]"), (element) => element.id));
        fresh.querySelectorAll("details").forEach((element) => { element.open = open.has(element.id); });
        main.replaceChildren(...fresh.childNodes);
        main.querySelectorAll(".wide").forEach((element, index) => { element.scrollLeft = offsets[index] || 0; });
        document.title = page.title;
      }
      document.documentElement.classList.toggle("stale", !response.ok);
    } catch {
      document.documentElement.classList.add("stale");
    } finally {
      busy = false;
    }
  }

  setInterval(refresh, seconds * 1000);
  document.addEventListener("visibilitychange", refresh);
})();
