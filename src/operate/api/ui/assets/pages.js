// Keeps <main data-live="SECONDS"> current, or says how old it is. Pages also work without JavaScript.
(function () {
  const main = document.querySelector("main[data-live]");
  if (!main) return;
  const SECOND = 1000;
  // The title of a hidden tab shows the health too.
  const HIDDEN_INTERVAL = 60 * SECOND;
  const TIMEOUT = 30 * SECOND;
  // A page is out of date once its update is this late.
  const TOLERANCE = 10 * SECOND;
  const IDENTIFYING = ["id", "aria-labelledby", "aria-label", "action", "name", "href"];

  // Identifies a node among its siblings, so that a focused or selected row keeps its subject.
  function keyOf(node) {
    if (!(node instanceof Element)) return node.nodeName;
    const key = [node.nodeName, ...IDENTIFYING.map((name) => node.getAttribute(name))];
    if (node.matches("div")) key.push(node.className);
    if (node.matches("[type=radio]")) key.push(node.value);
    if (node.matches("option")) key.push(node.text);
    if (node.matches("tr, li")) {
      key.push(node.querySelector("a[href]")?.getAttribute("href") ?? node.querySelector("th")?.textContent);
      key.push(node.querySelector(":scope > time, :scope > td:first-child > time")?.dateTime);
    }
    return JSON.stringify(key);
  }

  // Changes `node` to look like `fresh`. A field that the user has changed ignores its attributes.
  function morph(node, fresh) {
    if (!(node instanceof Element)) {
      if (node.data !== fresh.data) node.data = fresh.data;
      return;
    }
    for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
      const value = fresh.getAttribute(name);
      if (name === "open" || value === node.getAttribute(name)) continue;
      if (value === null) node.removeAttribute(name);
      else node.setAttribute(name, value);
    }

    const unused = Map.groupBy(node.childNodes, keyOf);
    const children = Array.from(fresh.childNodes, function (child) {
      const old = unused.get(keyOf(child))?.shift();
      if (old) morph(old, child);
      return old ?? child;
    });
    for (const left of unused.values()) left.forEach((child) => child.remove());
    let next = node.firstChild;
    for (const child of children) {
      if (child === next) next = next.nextSibling;
      else node.insertBefore(child, next);
    }
  }

  // A node that moves, or whose text changes, loses the focus and its part of the selection.
  function update(page) {
    const focused = document.activeElement;
    const selection = getSelection();
    const { anchorNode, anchorOffset, focusNode, focusOffset, isCollapsed } = selection;
    sorting.setUp(page);
    morph(main, page.querySelector("main"));
    morph(document.querySelector("#age"), page.querySelector("#age"));
    main.dispatchEvent(new Event("refreshed"));
    if (focused !== document.activeElement) focused.focus({ preventScroll: true });
    if (!isCollapsed && anchorNode.isConnected && focusNode.isConnected) {
      const within = (node, offset) => Math.min(offset, node.length ?? node.childNodes.length);
      selection.setBaseAndExtent(anchorNode, within(anchorNode, anchorOffset), focusNode, within(focusNode, focusOffset));
    }
  }

  let title = document.title;
  let loadedAt = Date.now();
  let triedAt = loadedAt;
  let isBusy = false;
  // Why the last update failed, and the text of the link that reloads the page.
  let failure = null;

  const interval = () => Math.max(main.dataset.live * SECOND, document.hidden ? HIDDEN_INTERVAL : 0);

  async function load() {
    const response = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(TIMEOUT) });
    if (response.redirected || response.status === 401) return { reason: "your session has ended", action: "Log in" };
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!response.ok || !page.querySelector("#age")) {
      const reason = page.querySelector("main [role=alert]")?.textContent ?? `the server returned ${response.status}`;
      return { reason, action: "Reload" };
    }
    update(page);
    title = page.title;
    loadedAt = Date.now();
    return null;
  }

  async function refresh() {
    if (isBusy || !main.dataset.live) return;
    isBusy = true;
    failure = await load().catch(() => ({ reason: "the server cannot be reached", action: "Reload" }));
    triedAt = Date.now();
    isBusy = false;
    showAge();
  }

  function showAge() {
    const age = Date.now() - loadedAt;
    const isStale = Boolean(main.dataset.live) && (failure !== null || age > interval() + TOLERANCE);
    document.documentElement.classList.toggle("stale", isStale);
    document.title = isStale ? `Out of date · ${title}` : title;
    let notice = document.querySelector("#stale");
    if (!isStale) return notice?.remove();
    if (!notice) {
      notice = Object.assign(document.createElement("p"), { id: "stale", className: "notice bad" });
      const link = Object.assign(document.createElement("a"), { href: location.pathname + location.search });
      notice.append(Object.assign(document.createElement("span"), { role: "alert" }), document.createElement("span"), link);
      main.prepend(notice);
    }
    const [cause, when, link] = notice.children;
    const seconds = Math.round(age / SECOND);
    const { reason, action } = failure ?? { reason: "the server has not answered yet", action: "Reload" };
    const text = `This page is out of date: ${reason}.`;
    if (cause.textContent !== text) cause.textContent = text;
    when.textContent = ` It is ${seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`} old. `;
    link.textContent = action;
  }

  setInterval(function () {
    if (Date.now() - triedAt >= interval()) refresh();
    showAge();
  }, SECOND);
  document.addEventListener("visibilitychange", refresh);
})();

// A form that outlived its session needs the token of the next one, which every page with a form has.
document.querySelector("form[data-needs-login]")?.addEventListener("submit", async function (event) {
  event.preventDefault();
  try {
    const page = new DOMParser().parseFromString(await (await fetch("/editor")).text(), "text/html");
    this.form_token.value = page.querySelector("[name=form_token]")?.value ?? "";
  } finally {
    this.submit();
  }
});
