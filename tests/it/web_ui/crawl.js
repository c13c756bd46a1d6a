// Runs as a function body. Loads every page that links lead to, and checks each link against it.
const pages = new Map();
const problems = [];
const repositories = {};
const commands = [];
const squeeze = (text) => text.replace(/\s+/g, " ").trim();
// The pages of one subject. A link to them shows its name, unless it has one of these other texts.
const SUBJECT = /^\/(repositories|fileservers|goals|backlog)\/[^/]+$/;
const OTHER_TEXT = /^(Last (hour|day)|Skip to content|(≥ )?[\d,]+ (findings?|replicas?)|mark it lost|Review and approve)$/;

async function load(address) {
  const response = await fetch(address, { headers: { accept: "text/html" } });
  if (!response.ok) return null;
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

function check(link, from, url, page) {
  const text = squeeze((link.querySelector("b") ?? link).textContent) || link.ariaLabel.split(":")[0];
  const complain = (problem) => problems.push(`${from}: "${text}" to ${url.pathname}${url.search}${url.hash} ${problem}`);
  if (!page) return complain("fails");
  // Runbooks link to their headings, which the help pages do not number.
  if (url.hash && !url.pathname.startsWith("/help") && !page.getElementById(decodeURIComponent(url.hash.slice(1)))) complain("has no such place");
  if (!SUBJECT.test(url.pathname) || OTHER_TEXT.test(text)) return;
  const heading = squeeze(page.querySelector("h1").textContent);
  // A finding is also linked by its goal, and by its repository without the fileserver.
  const names = url.pathname.startsWith("/backlog/") ? squeeze(page.querySelector("main").textContent) : null;
  const isOwn = names ? text.split("@").every((part) => names.includes(part)) : heading.startsWith(`${text} `);
  if (!isOwn) complain(`shows "${heading}"`);
}

async function crawl() {
  // A form leads to the last two.
  for (const start of ["/", "/repositories?which=removed", "/search?q=team"]) pages.set(start, load(start));
  for (const [address, loading] of pages) {
    const page = await loading;
    if (address.startsWith("/repositories/") && page) {
      const id = Array.from(page.querySelectorAll("dt")).find((term) => term.textContent === "ID").nextSibling.textContent;
      repositories[id] = squeeze(page.querySelector("h1").textContent);
      commands.push(...Array.from(page.querySelectorAll("dd code"), (code) => code.textContent));
    }
    for (const link of page?.querySelectorAll("a[href]") ?? []) {
      const url = new URL(link.getAttribute("href"), new URL(address, location.href));
      if (url.origin !== location.origin) continue;
      const target = url.pathname + url.search;
      // Each order of each filter of the backlog would be a page.
      if (link.matches(".sort") && address !== "/backlog") continue;
      if (!pages.has(target)) pages.set(target, load(target));
      check(link, address, url, await pages.get(target));
    }
  }
}

crawl().catch((error) => problems.push(error.stack)).then(() => {
  window.crawl = { pages: pages.size, problems, repositories, commands };
});
