"""A fork has what its refs reach and nothing else, and never changes the files that it shares."""

import hashlib
import http.client
import json
import os
import pathlib
import random

from harness import (DIFF, ROUTERS, TIMEOUT, TOKENS, Client, Git, clone_url, import_repository,
                     same, trued, wait_until)

# fixture.rs hides this branch.
HIDDEN = "refs/heads/embargo"


def fork(source, name, **fields):
    body = {"organization": "acme", "name": name, **fields}
    Client(f"/repos/acme/{source}").send("POST", "/forks", body).expect(202)
    return Client(f"/repos/acme/{name}")


class Commit:
    """Sets files, and remembers the IDs of the commit, its tree and its last file."""

    def __init__(self, git, parent, files):
        git("read-tree", parent.commit if parent else "--empty")
        for path, content in files.items():
            self.blob = git("hash-object", "-w", "--stdin", stdin=content)
            git("update-index", "--add", "--cacheinfo", f"100644,{self.blob},{path}")
        self.tree = git("write-tree")
        parents = ["-p", parent.commit] if parent else []
        self.commit = git("commit-tree", "-m", "edit", *parents, self.tree)


def start_history(name):
    """Returns a repository and its root commit, which is too large for a fork to copy."""
    git = Git.init(name, "--bare")
    noise = random.Random(1).randbytes(1_200_000)
    return git, Commit(git, None, {"noise": noise, "left": b"old left", "right": b"old right"})


def replicas(name):
    shown = json.loads(trued("repo", "show", f"acme/{name}", "-o", "json"))
    return [pathlib.Path(replica["path"]) for replica in shown["replicas"]]


def shared_files(name):
    """Returns the inode and the modification time of each pack file that has other links."""
    paths = (path for replica in replicas(name) for path in replica.glob("objects/pack/pack-*"))
    shared = {}
    for path in paths:
        try:
            status = path.stat()
        except FileNotFoundError:
            continue
        if status.st_nlink > 1:
            shared[path] = (status.st_ino, status.st_mtime_ns)
    return shared


def ways_to_read(name, change):
    """Returns, for each way to read a commit's objects through a repository, whether it works."""
    url = clone_url(name, "reader")
    results = {}
    for way, protocol, options, oid in [
        ("fetch in protocol 0", 0, [], change.commit),
        ("fetch in protocol 2", 2, [], change.commit),
        ("fetch of the tree", 2, [], change.tree),
        ("lazy fetch of the blob", 2, ["--filter=blob:none"], change.blob),
    ]:
        client = Git.init(f"client-{len(os.listdir())}", "--bare", "--template=")
        client("remote", "add", "origin", url)
        fetch = ["-c", f"protocol.version={protocol}", "fetch", "-q", *options, "origin", oid]
        results[way] = client.run(*fetch, check=False).returncode == 0
    api = Client(f"/repos/acme/{name}", role="reader")
    for path in [f"/git/commits/{change.commit}", f"/commits/{change.commit}",
                 f"/git/trees/{change.tree}", f"/git/blobs/{change.blob}",
                 f"/contents/file?ref={change.commit}", f"/compare/main...{change.commit}",
                 f"/tarball/{change.commit}", f"/grep?pattern=line&ref={change.commit}"]:
        response = api.send("GET", path)
        if response.status == 302:
            response = api.send("GET", response.headers["location"])
        results[path] = response.expect(200, 404, 422).status == 200
    diff = api.send("GET", f"/commits/{change.commit}", headers=DIFF)
    results["diff"] = diff.expect(200, 404).status == 200
    body = {"base": "main", "head": change.commit, "dry_run": True}
    preview = api.using("writer").send("POST", "/merges", body)
    results["preview"] = preview.expect(200, 404).status == 200
    return results


def assert_not_copied(api, revision, blob):
    """A binary patch without data makes git look for the blob."""
    by_id = (f"diff --git a/x b/x\nnew file mode 100644\nindex {'0' * 40}..{blob}\n"
             "Binary files /dev/null and b/x differ\n")
    for changes in [{"files": [{"path": "x", "source": f"{revision}:file"}]},
                    {"files": [{"path": "", "source": f"{revision}:"}]}, {"patch": by_id}]:
        api.send("POST", "/commits", {"message": "m", **changes}).expect(404, 422)


def assert_absent(name, changes):
    for what, change in changes.items():
        leaks = [way for way, works in ways_to_read(name, change).items() if works]
        same(leaks, [], f"{name} reveals what was {what}")
        Client(f"/repos/acme/{name}").branch("stolen", change.commit).expect(404, 422)
        assert_not_copied(Client(f"/repos/acme/{name}"), change.commit, change.blob)
        for replica in replicas(name):
            for oid in [change.commit, change.tree, change.blob]:
                stored = Git(replica).run("cat-file", "-e", oid, check=False).returncode == 0
                assert not stored, f"{replica} stores what was {what}"


def nothing_leaks():
    git, root = start_history("origin")

    def edit(text, parent=root):
        # Similar contents tempt git to store a visible file as a delta against a secret one.
        return Commit(git, parent, {"file": b"a line that all versions have\n" * 50 + text})

    def push(name, change, branch="main"):
        git("push", "-q", "-f", clone_url(name, "writer"), f"{change.commit}:refs/heads/{branch}")

    secrets = {what: edit(what.encode() * 9) for what in ["force-pushed", "hidden", "in a pull"]}
    visible = edit(b"visible")
    topic = edit(b"topic", visible)
    git("update-ref", "refs/heads/main", secrets["force-pushed"].commit)
    git("update-ref", HIDDEN, secrets["hidden"].commit)
    git("update-ref", "refs/pull/1/head", secrets["in a pull"].commit)
    git("update-ref", "refs/heads/topic", topic.commit)
    git("update-ref", "refs/tags/v1", topic.commit)
    git("tag", "-a", "-m", "secret", "private", visible.commit)
    tag = git("rev-parse", "private")
    git("update-ref", "refs/pull/1/tag", tag)
    git("tag", "-d", "private")
    git("repack", "-adq")
    parent = import_repository("origin")

    # This fork leaves a base in the cache that has the commit which is then force-pushed away.
    fork("origin", "early")
    push("origin", visible)
    first = fork("origin", "first")
    second = fork("origin", "second")
    assert shared_files("first") and shared_files("second")
    same(first.refs(), {"refs/heads/main": visible.commit, "refs/heads/topic": topic.commit,
                        "refs/tags/v1": topic.commit})
    secrets["pushed later"] = edit(b"later", visible)
    push("origin", secrets["pushed later"])
    sibling = {"pushed to a sibling": edit(b"sibling", visible)}
    push("second", sibling["pushed to a sibling"])
    same(second.tip(), sibling["pushed to a sibling"].commit)

    # Every way works where it should. This also fills the caches of the fork's relatives.
    for name, change in [("first", visible), ("origin", secrets["pushed later"]),
                         ("second", sibling["pushed to a sibling"])]:
        control = ways_to_read(name, change)
        assert all(control.values()), (name, control)
    assert_absent("first", secrets | sibling)
    assert_absent("origin", sibling)
    same(parent.get(f"/git/tags/{tag}")["message"], "secret\n")
    first.send("GET", f"/git/tags/{tag}").expect(404)
    parent.send("GET", "/git/trees/embargo:").expect(404)
    for name in ["embargo", HIDDEN, secrets["hidden"].commit[:12]]:
        parent.send("GET", f"/grep?pattern=line&ref={name}").expect(404)
        for path in [f"/commits/{name}", f"/compare/{name}...main"]:
            parent.send("GET", path, headers=DIFF).expect(404)
        for sides in [{"base": "main", "head": name}, {"base": name, "head": "main"}]:
            parent.send("POST", "/merges", {**sides, "dry_run": True}).expect(404)
        assert_not_copied(parent, name, "1" * 40)
    parent.send("PATCH", "", {"default_branch": "embargo"}).expect(422)

    same(fork("first", "single", default_branch_only=True).refs(),
         {"refs/heads/main": visible.commit})
    assert_absent("single", {"on another branch": topic})
    body = {"organization": "acme", "name": "embargoed", "branch": "embargo"}
    parent.send("POST", "/forks", body).expect(404, 422)


def forking_needs_both_rights():
    git, root = start_history("guarded")
    git("update-ref", "refs/heads/main", root.commit)
    api = import_repository("guarded")
    api.using("outsider").send("POST", "/forks", {"organization": "other"}).expect(404)
    for role, owner in [("reader", "acme"), ("admin", "other")]:
        body = {"organization": owner, "name": "refused"}
        api.using(role).send("POST", "/forks", body).expect(403, 404)
    same(api.get("/forks"), [])

    api.using("forker").send("POST", "/forks", {}).expect(202)
    same(Client("/repos/fay/guarded").using("forker").refs(), {"refs/heads/main": root.commit})


def the_hook_checks_a_fork():
    git = Git.init("hooked", "--bare")
    root = Commit(git, None, {"file": b"text"})
    for branch in ["main", "frozen"]:
        git("update-ref", f"refs/heads/{branch}", root.commit)
    api = import_repository("hooked")
    refusal = api.send("POST", "/forks", {"organization": "acme", "name": "thawed"}).expect(403)
    assert "the hook says no" in refusal.json()["message"], refusal.json()
    same(fork("hooked", "thawed", branch="main").refs(), {"refs/heads/main": root.commit})


def writes_leave_shared_files_alone():
    """Every blob and the merged tree that these writes produce is already in the base."""
    git, root = start_history("still")
    tip = Commit(git, root, {"left": b"new left", "right": b"new right"})
    git("update-ref", "refs/heads/main", tip.commit)
    import_repository("still")
    api = fork("still", "busy")
    before = shared_files("busy")
    assert before

    for side in ["left", "right"]:
        api.branch(side, root.commit).expect(201)
        api.commit(side, {side: f"new {side}"}).expect(201)
    merge = api.send("POST", "/merges", {"base": "left", "head": "right"}).expect(201).json()
    same(merge["commit"]["tree"]["sha"], tip.tree)
    revert = Commit(git, tip, {"left": b"old left"})
    git("push", "-q", clone_url("busy", "writer"), f"{revert.commit}:refs/heads/main")
    for replica in replicas("busy"):
        wait_until("the push arrives", lambda: Git(replica)("rev-parse", "main") == revert.commit)
    same(shared_files("busy"), before)


def lfs_request(name, method, path, body=None):
    headers = {"Authorization": f"Bearer {TOKENS['writer']}",
               "Content-Type": "application/vnd.git-lfs+json"}
    connection = http.client.HTTPConnection(ROUTERS[0], timeout=TIMEOUT)
    connection.request(method, f"/acme/{name}.git/info/lfs{path}", body, headers)
    response = connection.getresponse()
    return response.status, response.read()


def has_lfs_object(name, content):
    wanted = {"oid": hashlib.sha256(content).hexdigest(), "size": len(content)}
    body = json.dumps({"operation": "download", "objects": [wanted]})
    status, answer = lfs_request(name, "POST", "/objects/batch", body)
    same(status, 200, answer)
    return "actions" in json.loads(answer)["objects"][0]


def only_reachable_lfs_objects_come_along():
    Git.SETTINGS += ["filter.lfs.process=git-lfs filter-process", "filter.lfs.required=true"]
    Client().send("POST", "/orgs/acme/repos", {"name": "assets"}).expect(201)
    git = Git.init("assets")
    git.run("lfs", "install", "--local")
    git.run("lfs", "track", "*.bin")
    git.run("remote", "add", "origin", clone_url("assets", "writer"))

    def push(content):
        pathlib.Path("assets/file.bin").write_bytes(content)
        git.run("add", ".")
        git.run("commit", "-q", "-m", "asset")
        git.run("push", "-q", "-f", "origin", "main")

    push(b"old")
    push(b"force-pushed")
    git.run("reset", "-q", "--hard", "HEAD~")
    push(b"current")
    fork("assets", "assets-fork")
    push(b"later")
    contents = [b"old", b"force-pushed", b"current", b"later"]
    same([has_lfs_object("assets", content) for content in contents], [True] * 4)
    same([has_lfs_object("assets-fork", item) for item in contents], [True, False, True, False])

    Client("/repos/acme/assets").send("DELETE", "").expect(204)
    Git(".").run("clone", "-q", clone_url("assets-fork", "reader"), "clone")
    same(pathlib.Path("clone/file.bin").read_bytes(), b"current")
