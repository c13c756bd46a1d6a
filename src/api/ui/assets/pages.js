// Reads a page again every few seconds, as its <main data-live="SECONDS"> asks, and puts what is new in its place.
// Everything works without it. It stops while nobody looks, and never touches what somebody works on.
"use strict";

(function () {
  const main = document.querySelector("main[data-live]");
  if (!main) return;
  const seconds = Number(main.dataset.live);
  let busy = false;

  function worksOnIt() {
    const at = document.activeElement;
    const selection = document.getSelection();
    const written = Array.from(main.querySelectorAll("input, textarea, select")).some(function (field) {
      if (field.type === "hidden") return false;
      if (field.type === "radio" || field.type === "checkbox") return field.checked !== field.defaultChecked;
      if (field.options) return Array.from(field.options).some((one) => one.selected !== one.defaultSelected) && field.value !== "";
      return field.value !== field.defaultValue;
    });
    return written || (at && at !== main && main.contains(at)) || (selection && !selection.isCollapsed);
  }

  async function look() {
    if (busy || document.hidden || worksOnIt()) return;
    busy = true;
    try {
      const answer = await fetch(location.href, { headers: { accept: "text/html" }, redirect: "error" });
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      const fresh = answer.ok && page.querySelector("main");
      if (fresh && !worksOnIt()) {
        const places = Array.from(main.querySelectorAll(".wide"), (one) => one.scrollLeft);
        const open = new Set(Array.from(main.querySelectorAll("details[open]"), (one) => one.id));
        fresh.querySelectorAll("details").forEach((one) => { one.open = open.has(one.id); });
        main.replaceChildren(...fresh.childNodes);
        main.querySelectorAll(".wide").forEach((one, index) => { one.scrollLeft = places[index] || 0; });
        document.title = page.title;
      }
      document.documentElement.classList.toggle("stale", !answer.ok);
    } catch {
      document.documentElement.classList.add("stale");
    } finally {
      busy = false;
    }
  }

  setInterval(look, seconds * 1000);
  document.addEventListener("visibilitychange", look);
})();
