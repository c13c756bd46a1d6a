"""A branch of a fork or a parent can be compared, merged and copied, and nothing else leaks."""

import json
import pathlib
import random

from forks import HIDDEN, Commit, assert_absent, fork, has_lfs_object
from harness import DIFF, Client, Git, clone_url, create, encode, import_repository, same, trued
from no_clone import edit, refused, stored_files


def fays_fork(source, name=None):
    """Returns a fork that only the role `both` can read."""
    body = {"organization": "fay", "name": name or source}
    Client(f"/repos/acme/{source}", "both").send("POST", "/forks", body).expect(202)
    return Client(f"/repos/fay/{name or source}", "both")


def merge(api, head, **fields):
    return api.send("POST", "/merges", {"base": "main", "head": head, **fields})


def a_forks_branch_is_merged_back():
    parent = create("upstream").using("both")
    child = fays_fork("upstream")
    image = b"\x89PNG\0" + random.Random(1).randbytes(200_000)
    file = {"path": "logo.png", "content": encode(image), "encoding": "base64"}
    edit(child, file, branch="logo", start_point="main").expect(201)
    refused(edit(child, file, branch="logo", start_point="main"), "already exists")
    # More commits than the first search for a shared one covers.
    for number in range(35):
        child.commit("logo", {"count": str(number)}).expect(201)
    parent.commit("main", {"other": "other\n"}).expect(201)

    before = stored_files("upstream")
    comparison = parent.get("/compare/main...fay:logo")
    same((comparison["ahead_by"], comparison["behind_by"]), (36, 1))
    same(parent.raw(comparison["files"][1]["contents_url"]), image)
    same(parent.get(comparison["url"])["files"], comparison["files"])
    same(child.get("/compare/acme:main...logo")["files"], comparison["files"])
    edit(child, {"path": "side", "content": "side"}, branch="side", start_point="main").expect(201)
    of_two = parent.get("/compare/fay:side...fay:logo")
    same((of_two["ahead_by"], of_two["behind_by"]), (36, 1))
    assert b"logo.png" in parent.send("GET", "/compare/acme:main...fay:logo", headers=DIFF).body
    assert merge(parent, "fay:logo", dry_run=True).expect(200).json()["mergeable"]
    refused(merge(parent, "fay:logo", merge_method="fast-forward"), "not a fast forward")
    same(stored_files("upstream").keys() - before.keys(), set())

    merged = merge(parent, "fay:logo").expect(201).json()
    same(merged["parents"][1]["sha"], child.tip("logo"))
    merge(parent, "fay:logo").expect(204)
    same(merge(child, "acme:main", merge_method="fast-forward").expect(201).json()["sha"], merged["sha"])
    Git(".").run("clone", "-q", clone_url("upstream", "reader"), "clone")
    same(pathlib.Path("clone/logo.png").read_bytes(), image)

    theirs = child.commit("main", {"other": "theirs\n"}).expect(201).json()["sha"]
    ours = parent.commit("main", {"other": "ours\n"}).expect(201).json()["sha"]
    merge(parent, "fay:main").expect(409)
    resolution = {"files": [{"path": "other", "content": "both\n"}], "expected_head": ours}
    merge(parent, f"fay:{theirs}", merge_method="squash", **resolution).expect(201)
    same(parent.raw("/contents/other"), b"both\n")


def a_copy_is_an_ordinary_push():
    parent = create("copied").using("both")
    child = fays_fork("copied", "renamed")
    large = {"path": "large", "content": encode(random.Random(2).randbytes(9 << 20)), "encoding": "base64"}
    tip = edit(child, large).expect(201).json()["sha"]
    refused(merge(parent, "fay:main"), "first copy them")
    copy = lambda name: parent.send("POST", "/git/refs", {"ref": f"refs/heads/{name}", "source": "fay:main"})
    trued("branch-rule", "set", "copied", "--repo", "acme/copied", "--branch", "main", "--branch", "held",
          "--user", "platform", "--reason", "a test")
    refused(copy("held"), "rule copied", 403)
    refused(copy("frozen"), "the hook says no", 403)
    refused(parent.send("PATCH", "/git/refs/heads/main", {"source": "fay:renamed:main"}), "rule copied", 403)
    refused(edit(parent, {"path": "a", "content": ""}, branch="held", start_point="main"), "rule copied", 403)

    same(copy("from-fay").expect(201).json()["object"]["sha"], tip)
    same(json.loads(trued("repo", "log", "acme/copied", "-o", "json"))["pushes"][0]["pusher"], "bo")
    refused(merge(parent, "from-fay", merge_method="fast-forward"), "rule copied", 403)
    trued("repo", "undo", "acme/copied", "--yes")
    same(list(parent.refs()), ["refs/heads/main"])
    fays_fork("copied", "second")
    refused(copy("again"), "several relatives")


def only_readable_commits_of_relatives_are_reached():
    git = Git.init("secretive", "--bare")
    root = Commit(git, None, {"file": b"a line\n" * 50})
    secrets = {what: Commit(git, root, {"file": b"a line\n" * 50 + what.encode()})
               for what in ["hidden", "force-pushed", "on another branch"]}
    git("update-ref", "refs/heads/main", root.commit)
    git("update-ref", HIDDEN, secrets["hidden"].commit)
    import_repository("secretive")
    api = fork("secretive", "curious")
    visible = Commit(git, root, {"file": b"a line\n" * 50 + b"visible"})
    for change, branch in [(secrets["force-pushed"], "main"), (visible, "main"),
                           (secrets["on another branch"], "other")]:
        git("push", "-q", "-f", clone_url("secretive", "writer"), f"{change.commit}:refs/heads/{branch}")
    fays_fork("secretive").commit("main", {"private": "private"}).expect(201)
    create("stranger")

    def refusals(head):
        responses = [api.send("GET", f"/compare/main...{head}"), merge(api, head),
                     merge(api, head, dry_run=True),
                     api.send("POST", "/git/refs", {"ref": "refs/heads/stolen", "source": head})]
        return [response.expect(404).body for response in responses]

    for revision in ["embargo", HIDDEN, secrets["hidden"].commit, secrets["force-pushed"].commit]:
        refusals(f"acme:secretive:{revision}")
    refusals("acme:stranger:main")
    same(refusals("fay:main"), [body.replace(b"nobody", b"fay") for body in refusals("nobody:main")])
    refusals("fay:secretive:main")

    api.send("PATCH", "/git/refs/heads/main", {"source": "acme:secretive:main"}).expect(200)
    same(api.tip(), visible.commit)
    assert_absent("curious", secrets)


def lfs_objects_come_along():
    Git.SETTINGS += ["filter.lfs.process=git-lfs filter-process", "filter.lfs.required=true"]
    parent = create("art")
    fork("art", "art-fork")
    Git(".").run("clone", "-q", clone_url("art-fork", "writer"), "art")
    git = Git("art")
    git.run("lfs", "install", "--local")
    git.run("lfs", "track", "*.bin")
    contents = [b"first", b"second", b"on another branch"]
    for content, branch in zip(contents, ["main", "main", "other"]):
        pathlib.Path("art/file.bin").write_bytes(content)
        git.run("add", ".")
        git.run("commit", "-q", "-m", "asset")
        git.run("push", "-q", "origin", f"HEAD:refs/heads/{branch}")
    merge(parent, "acme:art-fork:main", dry_run=True).expect(200)
    same([has_lfs_object("art", content) for content in contents], [False] * 3)
    merge(parent, "acme:art-fork:main").expect(201)
    same([has_lfs_object("art", content) for content in contents], [True, True, False])
    parent.send("POST", "/git/refs", {"ref": "refs/heads/other", "source": "acme:art-fork:other"}).expect(201)
    assert has_lfs_object("art", contents[2])
