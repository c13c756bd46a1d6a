"""Builds a history with the files, names and shapes that servers tend to get wrong."""

from harness import Git

LINES = b"".join(b"line %d\n" % number for number in range(40))


class History:
    def __init__(self):
        self.stream = b""
        self.marks = {}

    def commit(self, branch, message, changes, parents=()):
        """A change is None (delete), the content, or a mode and the content."""
        mark = self.marks[message] = len(self.marks) + 1
        time = 1_700_000_000 + 3600 * mark
        text = f"{message}\n\nWith a body: é\n".encode()
        self.stream += (
            f"commit refs/heads/{branch}\nmark :{mark}\n"
            f"author Zoë <zoe@example.org> {time - 60} +0530\n"
            f"committer Carl <carl@example.org> {time} -0800\ndata {len(text)}\n"
        ).encode() + text
        for keyword, parent in zip((b"from", b"merge"), parents):
            self.stream += b"%s :%d\n" % (keyword, self.marks[parent])
        for path, change in changes.items():
            quoted = b'"%s"' % b"".join(b"\\%03o" % byte for byte in path)
            mode, content = change if isinstance(change, tuple) else (b"100644", change)
            if content is None:
                self.stream += b"D %s\n" % quoted
            elif mode == b"160000":
                self.stream += b"M 160000 %s %s\n" % (content, quoted)
            else:
                self.stream += b"M %s inline %s\n" % (mode, quoted)
                self.stream += b"data %d\n%s\n" % (len(content), content)


def awkward(name, object_format):
    git = Git.init(name, "--bare", f"--object-format={object_format}")
    digits = {"sha1": 40, "sha256": 64}[object_format]
    history = History()
    history.commit("main", "root", {
        b"README.md": b"# Awkward\n",
        b"lines": LINES,
        b"old name": LINES.upper(),
        b"empty": b"",
        b"binary": bytes(range(256)),
        b"run.sh": (b"100755", b"#!/bin/sh\n"),
        b"link": (b"120000", b"README.md"),
        b"becomes-link": b"a file\n",
        b"module": (b"160000", b"1" * digits),
        b".gitmodules": b'[submodule "module"]\n\tpath = module\n\turl = https://example.org/m\n',
        b"caf\xe9/men\xfc": b"latin-1 \xe9\n",
        b"new\nline": b"no final newline",
        b"--output=x": b"an option\n",
        b":(top)lines": b"pathspec magic\n",
        b"*": b"a glob\n",
        b"a+b %41?#.txt": b"URL syntax\n",
        b"dir/sub/deep": b"deep\n",
        b"dir.txt": b"sorts between dir and dir/\n",
    })
    history.commit("main", "rename", {b"old name": None, b"dir/new name": LINES.upper() + b"x\n"})
    history.commit("side", "side", {b"dir/sub/deep": b"deeper\n", b"*": b"star\n"}, ["root"])
    history.commit("main", "types", {
        b"becomes-link": (b"120000", b"lines"),
        b"binary": bytes(range(255)),
        b"run.sh": b"#!/bin/sh\n",
        b"module": (b"160000", b"2" * digits),
    })
    merged = {b"dir/sub/deep": b"deeper\n", b"*": b"star\n"}
    history.commit("main", "merge", merged, ["types", "side"])
    history.commit("main", "nothing", {})
    for number in range(5):
        history.commit("main", f"edit {number}", {b"lines": b"first %d\n" % number + LINES})
    history.commit("main", "last", {b"caf\xe9/men\xfc": b"ours\n", b"--output=x": None})
    clean = {b"lines": LINES + b"end\n", b"old name": b"y\n" + LINES.upper(), b"added": b"new\n"}
    history.commit("topic/clean", "clean", clean, ["root"])
    conflicting = {b"lines": b"theirs\n" + LINES, b"caf\xe9/men\xfc": b"theirs\n"}
    history.commit("topic/deep/conflict", "conflict", conflicting, ["merge"])
    git("fast-import", "--quiet", stdin=history.stream)
    git("tag", "light", "main~2")
    git("tag", "-a", "-m", "annotated", "release/v1", "main~3")
    return git
