"""What a coding agent does without a clone: search, diff, preview, resolve, restore and patch."""

import json
import pathlib
import urllib.parse

from forks import replicas
from harness import DIFF, Client, Git, create, same, trued, wait_until

ABSENT = "1" * 40


def grep(api, pattern, **options):
    query = urllib.parse.urlencode({"pattern": pattern, **options}, doseq=True)
    return api.send("GET", f"/grep?{query}")


def edit(api, *files, branch="main", **fields):
    return api.send("POST", "/commits", {"branch": branch, "message": "m", "files": files, **fields})


def patch(api, text, branch="main"):
    return api.send("POST", "/commits", {"branch": branch, "message": "m", "patch": text})


def creation(path, line="new", mode="100644"):
    return (f"diff --git a/{path} b/{path}\nnew file mode {mode}\n--- /dev/null\n+++ b/{path}\n"
            f"@@ -0,0 +1 @@\n+{line}\n")


def paths(api, revision="main"):
    entries = api.get(f"/git/trees/{revision}?recursive=1")["tree"]
    return [entry["path"] for entry in entries if entry["type"] != "tree"]


def refused(response, reason, status=422):
    assert reason in response.expect(status).json()["message"], response.body


def stored_files(name):
    return {path: path.stat().st_size for replica in replicas(name)
            for path in pathlib.Path(replica).rglob("*") if path.is_file()}


def conflicting(name, **common):
    """Returns a repository whose main and agent/a conflict in `file`, and a merge of them."""
    api = create(name)
    start = api.commit("main", {"file": "old\n", **common}).expect(201).json()["sha"]
    api.branch("agent/a", start).expect(201)
    head = api.commit("agent/a", {"file": "theirs\n", "new": "new\n"}).expect(201).json()["sha"]
    base = api.commit("main", {"file": "ours\n"}).expect(201).json()["sha"]
    return api, {"base": "main", "head": head, "expected_head": base}


def search():
    api = create("searched")
    api.commit("main", {"a/one.rs": "x\nNeedle É\ny\nz\nneedle(\n", "a/two.md": "needle\n",
                        "binary": "\0needle", "long": "needle" + "x" * 5000}).expect(201)

    def found(pattern, **options):
        result = grep(api.using("reader"), pattern, **options).expect(200).json()
        same(result["sha"], api.tip())
        lines = [(file["path"], line["number"] * (1 if line["match"] else -1))
                 for file in result["files"] for line in file["lines"]]
        return lines, result["truncated"]

    everywhere = [("a/one.rs", 5), ("a/two.md", 1), ("long", 1)]
    same(found("needle", max_matches=3), (everywhere, False))
    same(found("needle", max_matches=2), (everywhere[:2], True))
    same(found("needle", path=["*.md", "./long"]), (everywhere[1:], False))
    same(found("needle", exclude="a"), (everywhere[2:], False))
    same(found("needle(", fixed="true"), (everywhere[:1], False))
    same(found("needle é", ignore_case="true", context=1),
         ([("a/one.rs", -1), ("a/one.rs", 2), ("a/one.rs", -3)], False))
    for text in ["need\\E.e", "\\E(x+)+\\d"]:
        same(found(text, fixed="true"), ([], False))
    for text in ["--help", "-f/etc/passwd"]:
        same(found(text), ([], False))
        same(found("needle", path=[text, f":({text})"]), ([], False))
    [line] = grep(api, "xxx").json()["files"][0]["lines"]
    same((len(line["text"]), line["truncated"]), (4096, True))
    refused(grep(api, "needle("), "invalid pattern")
    grep(api, "needle", ref="absent").expect(404)


def preview_and_resolve():
    api, merge = conflicting("resolved")
    before = stored_files("resolved")
    # The token may not write to main.
    body = {"base": "main", "head": "agent/a", "dry_run": True}
    preview = api.using("agent").send("POST", "/merges", body).expect(200).json()
    same((preview["mergeable"], preview["base_sha"], preview["head_sha"]),
         (False, merge["expected_head"], merge["head"]))
    same([file["filename"] for file in preview["files"]], ["file", "new"])
    [conflict] = preview["conflicts"]
    same([conflict[side]["content"] for side in ["merge_base", "base", "head"]],
         ["old\n", "ours\n", "theirs\n"])

    def resolve(*files, **fields):
        return api.send("POST", "/merges", {**merge, "files": files, **fields})

    both = {"path": "file", "content": "both\n"}
    assert resolve(both, dry_run=True).expect(200).json()["mergeable"]
    refused(resolve(both, head="agent/a"), "full commit IDs")
    refused(resolve(both, expected_head=None), "full commit IDs")
    refused(resolve(both, {"path": "new", "content": ""}), "new does not conflict")
    refused(resolve({"path": "file", "source": "main:"}), "must be a file")
    refused(resolve({**both, "content": "", "mode": "120000"}), "symbolic link")
    resolve({**both, "sha": ABSENT}).expect(409)
    same(stored_files("resolved"), before)

    for method, file, parents, content in [
        ("merge", {**both, "sha": conflict["base"]["sha"]}, 2, b"both\n"),
        ("squash", {"path": "file", "source": "agent/a:file"}, 1, b"theirs\n"),
        ("merge", {"path": "file", "delete": True}, 2, None),
    ]:
        commit = resolve(file, merge_method=method).expect(201).json()
        same((len(commit["parents"]), commit["sha"]), (parents, api.tip()))
        same(paths(api), ["README.md", *(["file"] if content else []), "new"])
        assert not content or api.raw("/contents/file") == content
        # The base has moved.
        refused(resolve(file), "was expected", 409)
        trued("repo", "undo", "acme/resolved", "--yes")
    preview = api.send("POST", "/merges", {**body, "head": "main~"}).expect(200).json()
    same((preview["up_to_date"], preview["mergeable"], preview["files"]), (True, True, []))


def nothing_is_resolved_unseen():
    api, merge = conflicting("split", **{"d/x": "x\n" * 9, "d/y": "y\n" * 9, ".gitmodules": "#\n"})
    api.commit("agent/a", {".gitmodules": "#a\n"}).expect(201)
    api.commit("main", {".gitmodules": "#b\n"}).expect(201)

    def resolve(*files, **fields):
        tips = {"head": api.tip("agent/a"), "expected_head": api.tip()}
        files = [{"path": "file", "content": ""}, *files]
        return api.send("POST", "/merges", {**merge, **tips, "files": files, **fields})

    # Git would keep the conflict markers instead.
    resolve({"path": ".gitmodules", "content": "x", "mode": "120000"}).expect(422)

    # Git lists no path for a new file in a directory that is split.
    api.commit("agent/a", {"d/new": "new\n"}).expect(201)
    edit(api, {"path": "d", "delete": True}, {"path": "e/x", "source": "main:d/x"},
         {"path": "f/y", "source": "main:d/y"}).expect(201)
    modules = {"path": ".gitmodules", "content": ""}
    same(resolve(modules).expect(409).json()["conflicts"], ["d"])
    resolve(modules, {"path": "d", "delete": True}).expect(409)
    [conflict] = resolve(modules, dry_run=True).expect(200).json()["conflicts"]
    assert "directory rename split" in conflict["reason"], conflict


def restore_move_and_delete():
    api = create("restored")
    old = api.commit("main", {"d/a": "1", "d/e/b": "2", "top": "3"}).expect(201).json()
    api.commit("main", {"d/a": "changed", "d/c": "4", "top": "5"}).expect(201)

    edit(api, {"path": "d", "source": f"{old['sha']}:d"}, {"path": "x", "content": ""},
         {"path": "run", "source": "main~:top", "mode": "100755"}).expect(201)
    same(paths(api), ["README.md", "d/a", "d/e/b", "run", "top", "x"])
    same([api.raw(f"/contents/{path}") for path in ["d/a", "run", "top"]], [b"1", b"3", b"5"])
    edit(api, {"path": "d", "delete": True}, {"path": "d/old", "source": "main:d"}).expect(201)
    same(paths(api), ["README.md", "d/old/a", "d/old/e/b", "run", "top", "x"])
    edit(api, {"path": "d/old/e", "delete": True}).expect(201)
    same(paths(api), ["README.md", "d/old/a", "run", "top", "x"])

    tip = api.tip()
    root = {"path": "", "source": f"{old['sha']}:"}
    for files, status in [
        ([root, {"path": "x", "content": ""}], 422),
        ([{"path": "", "source": "main:top"}], 422),
        ([{"path": "", "delete": True}], 422),
        ([{"path": "d", "source": "main:top"}], 422),
        ([{"path": "d", "source": "main~:d"}, {"path": "d/old/a", "delete": True}], 422),
        ([{"path": ".git", "source": "main:d"}], 422),
        ([{"path": "/".join(["deep"] * 100), "source": "main:d"}], 422),
        ([{"path": "y", "source": "main:top", "mode": "120000"}], 422),
        ([{"path": "y", "source": "main:absent"}], 404),
        ([{"path": "y", "source": f"{ABSENT}:top"}], 404),
    ]:
        edit(api, *files).expect(status)
    directory = api.get("/git/trees/main:d")["sha"]
    api.send("DELETE", "/contents/d", {"message": "m", "sha": directory}).expect(422)
    restored = edit(api, root).expect(201).json()
    same((restored["tree"], restored["parents"][0]["sha"]), (old["tree"], tip))
    trued("repo", "undo", "acme/restored", "--yes")
    same(api.tip(), tip)

    edit(api, {"path": "", "source": "4b825dc642cb6eb9a060e54bf8d69288fbee4904:"}).expect(201)
    for replica in replicas("restored"):
        Git(replica)("fsck")


def patches():
    Client().send("POST", "/orgs/acme/repos", {"name": "patched"}).expect(201)
    api = Client("/repos/acme/patched")
    created = patch(api, creation("file", "one") + creation("link", "..", "120000")).expect(201)
    same([file["path"] for file in created.json()["files"]], ["file", "link"])
    change = "--- a/file\n+++ b/file\n@@ -1 +1 @@\n-one\n+two\n"
    commit = patch(api, change).expect(201).json()["sha"]
    diff = api.send("GET", f"/commits/{commit}", headers=DIFF).expect(200)
    assert diff.body.endswith(change.encode()), diff.body
    cached = {**DIFF, "If-None-Match": diff.headers["etag"]}
    api.send("GET", "/compare/main~...main", headers=cached).expect(304)
    api.send("GET", "/contents/file", headers=DIFF).expect(422)

    refused(patch(api, creation("other") + change), "while searching for:\none\n\npatch failed: file:1")
    for path in ["../x", "a/../../x", ".git/config", "a/.GIT/x", "link/x", "file/x", "file",
                 "a/" * 100 + "x", "x" * 256, "Out of memory/../No space left on device"]:
        patch(api, creation(path)).expect(422)
    for text in ["", "no patch", change[:-1], creation("bad", "a\0b", "120000"),
                 creation("directory", "a", "040000"),
                 "".join(creation(number) for number in range(1001))]:
        patch(api, text).expect(422)
    same(api.tip(), commit)
    trued("repo", "undo", "acme/patched", "--yes")
    same(api.raw("/contents/file"), b"one\n")


def writes_obey_attributes_and_rules():
    attributes = {".gitattributes": "file text\n*.txt text\n*.md text=auto\nbig/* filter=lfs\n"}
    api, merge = conflicting("checked", **attributes, **{"dos/a": "a\r\n", "dos/b.x": "b\r\n"})
    before = api.refs()
    for response in [
        edit(api, {"path": "a.txt", "source": "main:dos/a"}),
        edit(api, {"path": "big", "source": "main:dos"}),
        edit(api, {"path": "copy", "source": "main:dos"}, {"path": "b.md", "content": "b\r\n"}),
        edit(api, {"path": "dos/file", "source": "main:dos/a"}),
        patch(api, creation("a.txt", "a\r")),
        patch(api, creation("a.md", "a\r")),
        patch(api, creation("dos/.gitattributes", "*.x text")),
        api.send("POST", "/merges", {**merge, "files": [{"path": "file", "content": "a\r\n"}]}),
    ]:
        refused(response, ".gitattributes would make git convert")
    same(api.refs(), before)

    # The attributes of a deleted directory do not apply to its replacement.
    api.commit("agent/a", {"d/.gitattributes": "* text\n"}).expect(201)
    edit(api, {"path": "d", "delete": True}, {"path": "d/a", "content": "a\r\n"},
         branch="agent/a").expect(201)

    trued("branch-rule", "set", "checked", "--repo", "acme/checked", "--branch", "main",
          "--user", "platform", "--reason", "a test")
    for role in ["writer", "agent", "reader"]:
        client = api.using(role)
        edit(client, {"path": "", "source": "main~:"}).expect(403)
        patch(client, creation("x")).expect(403)
        client.send("POST", "/merges", {**merge, "files": [{"path": "file", "content": ""}]}).expect(403)
    same(api.tip(), merge["expected_head"])


def owner_usage():
    create("measured")

    def usage(role, owner="acme"):
        return Client(role=role).get(f"/orgs/{owner}").get("disk_usage")

    def agrees():
        rows = trued("sql", "SELECT bytes FROM owner_usage WHERE owner = 'acme'", "-o", "json")
        return usage("admin") == usage("limited_admin") == -(-json.loads(rows)["rows"][0][0] // 1024) > 0

    wait_until("the usage is that of the view", agrees)
    same([usage(role) for role in ["writer", "reader", "outsider", "forker", "nobody"]], [None] * 5)
    same([usage("outsider", "other"), usage("admin", "acme%2Fmeasured")], [0, None])
