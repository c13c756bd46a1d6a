"""Compares searches, diffs, previews, resolutions and patches with stock git, on random input."""

import base64
import os
import random
import re

from harness import DIFF, Git, clone_url, encode, import_repository, same
from history import History
from no_clone import grep

NAMES = [b"a", b"b.rs", b"d", b"e f", b"caf\xe9", b"\xff\n", b"-n", b"*", b'"q"', b"x:1", "é".encode()]
WORDS = [b"fn", b"Fn", b"main()", b"a|b", b"--", b"12", b"\xe9", b"\t", b"\r", b"diff --git", b""]
PATTERNS = ["fn", "^fn ", "main\\(", "a|b", "[0-9]+$", "^$", "--", "(fn|12) [ -~]*fn", "unwrap"]


def exact(item, field):
    encoded = item.get(f"{field}_base64")
    return base64.b64decode(encoded) if encoded else item[field].encode()


def check_grep(git, api, rng, commit):
    pattern = rng.choice(PATTERNS)
    fixed, ignore_case = rng.random() < 0.3, rng.random() < 0.3
    context = rng.choice([0, 0, 1, 3])
    paths = rng.sample(["d", "a", "*.rs", "docs", "src/base", "*.md"], rng.randrange(3))
    globs = [path if "*" in path else f"/{path}" for path in paths]
    found = grep(api, pattern, ref=commit, path=globs, fixed=fixed, ignore_case=ignore_case,
                 context=context, max_matches=2000).expect(200).json()

    def stock(*options):
        output = git.run("grep", "-I", "-z", "-n", "-F" if fixed else "-P", *options,
                         *(["-i"] if ignore_case else []), "-e", pattern, commit, "--", *paths,
                         check=False).stdout
        lines = []
        for record in output.split(commit.encode() + b":")[1:]:
            path, number, text = record.split(b"\0", 2)
            lines.append((path, int(number), text.split(b"\n")[0][:4096]))
        return lines

    matches = set(stock())
    expected = [(*line, line in matches) for line in stock(f"-C{context}")]
    lines = [(exact(file, "path"), line["number"], exact(line, "text"), line["match"])
             for file in found["files"] for line in file["lines"]]
    same(found["truncated"], len(matches) > 2000, pattern)
    same(lines, expected[:len(lines)] if found["truncated"] else expected, (pattern, paths))


def same_diff(actual, expected, what=""):
    """Git abbreviates IDs by the number of packed objects, which differs between copies."""
    ids = re.compile(rb"^(index \w{7})\w*(\.\.\w{7})\w*", re.MULTILINE)
    same(ids.sub(rb"\1\2", actual), ids.sub(rb"\1\2", expected), what)


def check_diff_and_patch(git, api, commit):
    parent = git("rev-parse", f"{commit}~")
    diff = api.send("GET", f"/commits/{commit}", headers=DIFF).expect(200).body
    same_diff(diff, git.bytes("diff", parent, commit), commit)
    if git.bytes("diff", "--name-only", "--no-renames", "-z", parent, commit).count(b"\0") > 1000:
        return
    tree = git("rev-parse", f"{commit}:")
    is_text = b"\nBinary files " not in diff
    for name, text in [("binary", git.bytes("diff", "--binary", parent, commit)), ("text", diff)]:
        if text and (name == "binary" or is_text):
            api.branch(f"{name}/{commit}", parent).expect(201)
            body = {"branch": f"{name}/{commit}", "message": "m", "patch_base64": encode(text)}
            same(api.send("POST", "/commits", body).expect(201).json()["tree"]["sha"], tree, commit)


def check_foreign_patch(git, api, commit, target):
    """Applies the changes of one commit to another, where they may not fit."""
    text = git.bytes("diff", "--binary", f"{commit}~", commit)
    git("read-tree", target)
    applies = git.run("apply", "--cached", stdin=text, check=False).returncode == 0
    branch = f"foreign/{commit}/{target}"
    api.branch(branch, target).expect(201)
    body = {"branch": branch, "message": "m", "patch_base64": encode(text)}
    result = api.send("POST", "/commits", body).expect(201 if applies else 422).json()
    assert not applies or result["tree"]["sha"] == git("write-tree"), branch
    return applies


def check_merge(git, api, rng, base, head):
    """Returns the number of conflicts."""
    diff = api.send("GET", f"/compare/{base}...{head}", headers=DIFF).expect(200).body
    same_diff(diff, git.bytes("diff", f"{base}...{head}"))
    branch = f"merge/{base}/{head}"
    api.branch(branch, base).expect(201)
    merge = {"base": branch, "head": head, "expected_head": base}
    preview = api.send("POST", "/merges", {**merge, "dry_run": True}).expect(200).json()
    stock = git.run("merge-tree", "--write-tree", "-z", "--no-messages", base, head, check=False)
    tree, *stages = stock.stdout.split(b"\0")[:-1]
    same(preview["mergeable"], stock.returncode == 0, branch)
    changed = git.bytes("diff", "-z", "--name-only", base, tree).split(b"\0")[:-1]
    same([exact(file, "filename") for file in preview["files"]], changed[:300], branch)
    found = []
    for conflict in preview["conflicts"]:
        for stage, name in enumerate(["merge_base", "base", "head"], 1):
            if side := conflict[name]:
                found.append(f"{side['mode']} {side['sha']} {stage}\t".encode() + exact(conflict, "path"))
                decode = base64.b64decode if side["encoding"] == "base64" else str.encode
                same(decode(side["content"]), git.bytes("cat-file", "blob", side["sha"]))
    same(found, stages, branch)
    if not stages:
        return 0

    git("read-tree", tree)
    files = []
    for conflict in preview["conflicts"]:
        path = exact(conflict, "path")
        side = conflict[rng.choice(["base", "head"])]
        fields = {key: side[key] for key in ["content", "encoding", "mode"]} if side else {"delete": True}
        files.append({"path_base64": encode(path), **fields})
        entry = f"{side['mode']} {side['sha']}" if side else f"0 {'0' * len(base)}"
        git("update-index", "-z", "--index-info", stdin=entry.encode() + b"\t" + path + b"\0")
    if len(files) > 1:
        remaining = api.send("POST", "/merges", {**merge, "files": files[1:]}).expect(409).json()
        same(remaining["conflicts"], [preview["conflicts"][0]["path"]])
    resolved = api.send("POST", "/merges", {**merge, "files": files}).expect(201).json()
    same(resolved["commit"]["tree"]["sha"], git("write-tree"), branch)
    return len(files)


def random_changes(rng, files):
    """Changes `files`, which maps paths to modes and contents, and returns the difference."""
    before = dict(files)
    line = lambda: b" ".join(rng.choices(WORDS, k=rng.randrange(5)))
    for _ in range(rng.randint(1, 4)):
        path = b"/".join(rng.choices(NAMES, k=rng.randint(1, 2)))
        old = rng.choice(sorted(files)) if files else None
        kind = rng.choice(["edit"] * 4 + ["text", "text", "binary", "link", "rename", "mode", "delete"])
        if old and kind == "edit" and files[old][0] != b"120000":
            lines = files[old][1].split(b"\n")
            lines[rng.randrange(len(lines))] = line()
            files[old] = (files[old][0], b"\n".join(lines))
        elif old and kind == "mode" and files[old][0] != b"120000":
            files[old] = (b"100755" if files[old][0] == b"100644" else b"100644", files[old][1])
        elif old and kind == "delete" and len(files) > 1:
            del files[old]
        else:
            new = files.pop(old) if old and kind == "rename" else {
                "binary": (b"100644", b"\0" + rng.randbytes(50)),
                "link": (b"120000", rng.choice(NAMES)),
            }.get(kind, (b"100644", b"\n".join(line() for _ in range(rng.randrange(30)))))
            for other in list(files):
                if other.startswith(path + b"/") or path.startswith(other + b"/"):
                    del files[other]
            files[path] = new
    deleted = {path: None for path in before if path not in files}
    return deleted | {path: new for path, new in files.items() if before.get(path) != new}


def random_history():
    """Uses SEED, and ROUNDS pairs of branches."""
    rng = random.Random(int(os.environ["SEED"]))
    rounds = int(os.environ["ROUNDS"])
    history = History()
    files = {}
    for number in range(5):
        history.commit("main", f"start {number}", random_changes(rng, files))
    for number in range(2 * rounds):
        own = dict(files)
        history.commit(f"b{number}", f"{number} first", random_changes(rng, own), ["start 4"])
        history.commit(f"b{number}", f"{number} second", random_changes(rng, own))
    git = Git.init("random", "--bare", f"--object-format={os.environ['OBJECT_FORMAT']}")
    git("fast-import", "--quiet", stdin=history.stream)
    api = import_repository("random")
    conflicts = []
    applied = []
    for number in range(rounds):
        base, head = git("rev-parse", f"b{2 * number}", f"b{2 * number + 1}").split()
        check_grep(git, api, rng, base)
        check_grep(git, api, rng, head)
        check_diff_and_patch(git, api, head)
        applied.append(check_foreign_patch(git, api, git("rev-parse", f"{head}~"), base))
        conflicts.append(check_merge(git, api, rng, base, head))
    assert any(conflicts) and len(set(applied)) == 2, (conflicts, applied)


def check_own_history(git, api, commits):
    rng = random.Random(1)
    for commit in commits:
        check_grep(git, api, rng, commit)
        check_diff_and_patch(git, api, commit)
        # Reverting an earlier commit often conflicts with later ones.
        reverted = git("commit-tree", "-m", "revert", "-p", commit, f"{commit}~:")
        git("push", "-q", clone_url("own", "admin"), f"{reverted}:refs/heads/revert/{commit}")
        check_merge(git, api, rng, git("rev-parse", "main"), reverted)
