// Table sorting and live refresh. Pages also work without JavaScript.
"use strict";

// Sorts the rows that a table shows when a column heading is clicked: ascending, descending, then
// in the server's order. The order is kept by the aria-label of the table's region.
const sorting = (function () {
  const UNITS = { "": 1, "%": 1, B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40, PiB: 2 ** 50, ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
  const collator = new Intl.Collator("en", { numeric: true });
  const orders = new Map();

  // Returns the timestamp, duration, size or number that a cell starts with, or else its text.
  function valueOf(cell) {
    const text = cell.textContent.trim();
    const time = cell.querySelector("time");
    if (time && text.startsWith(time.textContent)) return Date.parse(time.dateTime);
    const amount = text.replace(/^[≥~]\s*/, "").replaceAll(",", "");
    if (/^(\d+[dhms])+(?![\w-])/.test(amount)) {
      const parts = amount.match(/^(\d+[dhms])+/)[0].match(/\d+[dhms]/g);
      return parts.reduce((sum, part) => sum + parseInt(part, 10) * UNITS[part.at(-1)], 0);
    }
    const number = amount.match(/^(-?\d+(?:\.\d+)?)(?: ?([KMGTP]iB|B|ms|%))?(?=$|\s|\/s\b)/);
    return number ? Number(number[1]) * UNITS[number[2] || ""] : text;
  }

  // In both directions, values come before text such as "never", and empty cells come last.
  function compare(a, b, direction) {
    const rank = (value) => (typeof value === "number" ? 0 : value ? 1 : 2);
    return rank(a) - rank(b) || direction * (rank(a) === 0 ? a - b : collator.compare(a, b));
  }

  function enable(region) {
    const table = region.querySelector("table");
    if (!table || !table.tHead || !table.caption || !table.tBodies.length) return;
    const rows = Array.from(table.tBodies[0].rows);
    if (rows.length < 2) return;
    const key = region.getAttribute("aria-label");
    const headings = Array.from(table.tHead.rows[0].cells);
    const note = table.caption.appendChild(document.createElement("span"));
    note.className = "sorted";

    function apply() {
      const order = orders.get(key);
      const column = headings.findIndex((heading) => order && heading.textContent === order.name);
      headings.forEach((heading) => heading.removeAttribute("aria-sort"));
      note.textContent = "";
      let sorted = rows;
      if (column >= 0) {
        const word = order.direction > 0 ? "ascending" : "descending";
        const paged = region.parentElement.querySelector(":scope > .pages");
        headings[column].setAttribute("aria-sort", word);
        table.caption.classList.remove("unseen");
        note.textContent = `The ${rows.length} rows shown are sorted by ${order.name}, ${word}.${paged ? " Other pages are not included." : ""}`;
        sorted = rows.map((row) => [row.cells[column] ? valueOf(row.cells[column]) : "", row])
          .sort((a, b) => compare(a[0], b[0], order.direction)).map((pair) => pair[1]);
      }
      table.tBodies[0].append(...sorted);
    }

    for (const heading of headings.filter((cell) => cell.textContent.trim())) {
      const name = heading.textContent;
      const button = Object.assign(document.createElement("button"), { type: "button", className: "sort" });
      button.dataset.column = `${key}/${name}`;
      button.append(...heading.childNodes);
      heading.append(button);
      button.addEventListener("click", function () {
        const order = orders.get(key);
        if (!order || order.name !== name) orders.set(key, { name, direction: 1 });
        else if (order.direction > 0) order.direction = -1;
        else orders.delete(key);
        apply();
      });
    }
    if (orders.has(key)) apply();
  }

  // Sets up newly loaded content. `focused` is the element that had the focus before.
  function setUp(focused) {
    document.querySelectorAll("main .wide").forEach(enable);
    const column = focused && focused.dataset.column;
    const button = Array.from(document.querySelectorAll("button.sort")).find((other) => other.dataset.column === column);
    if (button) button.focus({ preventScroll: true });
  }

  setUp(null);
  return { setUp };
})();

// Refreshes <main data-live="SECONDS"> at the given interval.
// Refreshing pauses while the tab is hidden or the user is interacting with the content.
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
    return edited || (focused && focused !== main && main.contains(focused) && !focused.matches("button.sort")) || (selection && !selection.isCollapsed);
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
        const focused = document.activeElement;
        main.replaceChildren(...fresh.childNodes);
        sorting.setUp(focused);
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
