// Shows CodeMirror in place of the goal editor's textarea, which the form still submits.
(function () {
  "use strict";
  const { EditorView, HighlightStyle, SQLDialect, tags } = CodeMirror;
  const textarea = document.querySelector("#text");
  const host = document.querySelector("#sql-editor");
  const fileName = document.querySelector("#file");

  // Each entry of the history keeps its own draft, for "Back" and a reload. The entry of a plan
  // becomes a GET, because browsers do not return to the result of a POST that may not be stored.
  const draftKey = history.state?.draftKey ?? `draft-${Date.now()}`;
  history.replaceState({ draftKey }, "", `/editor${location.search}`);
  const saved = JSON.parse(sessionStorage.getItem(draftKey));
  if (saved) [fileName.value, textarea.value] = saved;
  const save = () => sessionStorage.setItem(draftKey, JSON.stringify([fileName.value, textarea.value]));
  fileName.addEventListener("input", save);
  if ("posted" in host.dataset) save();

  // The columns of each view, from the list on the page.
  const schema = {};
  for (const view of document.querySelectorAll("[data-view]")) {
    schema[view.dataset.view] = Array.from(view.querySelectorAll("p code"), (column) => column.textContent);
  }

  // CodeMirror completes columns only after a dot. This adds those of the views that the text
  // names.
  function unqualifiedColumns(context) {
    const word = context.matchBefore(/[\w.:]*/);
    if (/^\d|[.:]/.test(word.text) || !(word.text || context.explicit)) return null;
    const words = new Set(context.state.doc.toString().toLowerCase().match(/\w+/g));
    const columns = new Set(Object.keys(schema).filter((view) => words.has(view)).flatMap((view) => schema[view]));
    return { from: word.from, options: Array.from(columns, (label) => ({ label, boost: 1 })), validFor: /^\w*$/ };
  }

  // Left to itself, Chromium joins lines with inline styles, which the content security policy
  // reports.
  function typeOverSelection(event, view) {
    if (event.inputType !== "insertText" || !event.data || view.state.selection.main.empty) return false;
    view.dispatch(view.state.replaceSelection(event.data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  }

  // The standard dialects take columns such as `owner` and `key` for keywords.
  const dialect = SQLDialect.define({ keywords: host.dataset.keywords, specialVar: ":" });
  const highlighting = HighlightStyle.define([
    { tag: [tags.keyword, tags.null, tags.bool], color: "var(--link)", fontWeight: "700" },
    { tag: [tags.string, tags.number], color: "var(--good)" },
    { tag: tags.special(tags.name), color: "var(--warn)" },
    { tag: tags.comment, color: "var(--quiet)", fontStyle: "italic" },
  ]);
  const theme = EditorView.theme({
    "&": { height: "28rem", border: "1px solid var(--quiet)", borderRadius: "4px" },
    "&.cm-focused": { outline: "3px solid var(--link)", outlineOffset: "2px" },
    ".cm-scroller": { font: "inherit", borderRadius: "inherit" },
    ".cm-content": { caretColor: "var(--ink)" },
    ".cm-gutters": { background: "var(--raised)", color: "var(--quiet)", borderColor: "var(--line)" },
    ".cm-tooltip": { marginTop: "3px", background: "var(--raised)", borderColor: "var(--quiet)" },
    ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--link)", color: "var(--paper)" },
  });

  const editor = new EditorView({
    doc: textarea.value,
    // In a shadow root, CodeMirror needs no <style> element, which the content security policy
    // forbids.
    parent: host.attachShadow({ mode: "open" }),
    extensions: [
      CodeMirror.sql({ dialect, schema, upperCaseKeywords: true }),
      dialect.language.data.of({ autocomplete: CodeMirror.ifNotIn(["String", "LineComment", "BlockComment"], unqualifiedColumns) }),
      CodeMirror.autocompletion({ icons: false }),
      CodeMirror.syntaxHighlighting(highlighting),
      CodeMirror.bracketMatching(),
      CodeMirror.highlightSpecialChars(),
      CodeMirror.lineNumbers(),
      CodeMirror.history(),
      // Tab is not bound, so it moves the focus.
      CodeMirror.keymap.of([...CodeMirror.defaultKeymap, ...CodeMirror.historyKeymap]),
      EditorView.lineWrapping,
      EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
      EditorView.contentAttributes.of({ "aria-label": textarea.labels[0].textContent }),
      EditorView.updateListener.of(function (update) {
        if (!update.docChanged) return;
        textarea.value = update.state.doc.toString();
        save();
      }),
      theme,
    ],
  });
  textarea.hidden = true;
  textarea.labels[0].addEventListener("click", () => editor.focus());
})();
