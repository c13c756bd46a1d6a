// Sorts a table when a column heading is clicked: ascending, descending, then in the server's order.
// Only a table that has all of its rows on the page is marked as data-sortable.
"use strict";

const sorting = (function () {
  const UNITS = { "": 1, "%": 1, B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40, PiB: 2 ** 50, ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
  const collator = new Intl.Collator("en", { numeric: true });
  // By the aria-label of the table's region.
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

  function apply(region) {
    const order = orders.get(region.getAttribute("aria-label"));
    const table = region.querySelector("table");
    for (const heading of table.tHead.rows[0].cells) {
      heading.ariaSort = order?.column !== heading.cellIndex ? null : order.direction > 0 ? "ascending" : "descending";
    }
    const rows = Array.from(table.tBodies[0].rows, (row) => [order ? valueOf(row.cells[order.column]) : 0, row]);
    rows.sort((a, b) => compare(a[0], b[0], order?.direction ?? 1) || a[1].dataset.rank - b[1].dataset.rank);
    table.tBodies[0].append(...rows.map((pair) => pair[1]));
  }

  // Adds the buttons to newly loaded content, and gives it the chosen order.
  function setUp(content) {
    for (const region of content.querySelectorAll("[data-sortable]")) {
      const table = region.querySelector("table");
      for (const row of table.tBodies[0].rows) row.dataset.rank = row.sectionRowIndex;
      for (const heading of table.tHead.rows[0].cells) {
        const button = Object.assign(document.createElement("button"), { type: "button", className: "sort" });
        button.append(...heading.childNodes);
        heading.append(button);
      }
      apply(region);
    }
  }

  document.addEventListener("click", function (event) {
    const heading = event.target.closest("button.sort")?.parentElement;
    if (!heading) return;
    const region = heading.closest("[data-sortable]");
    const key = region.getAttribute("aria-label");
    const order = orders.get(key);
    if (order?.column !== heading.cellIndex) orders.set(key, { column: heading.cellIndex, direction: 1 });
    else if (order.direction > 0) order.direction = -1;
    else orders.delete(key);
    apply(region);
  });

  setUp(document);
  return { setUp };
})();
