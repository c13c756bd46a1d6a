"""Branch rules and the limits of signed tokens, on every transport."""

import os
import pathlib

from harness import Client, Git, clone_url, create, encode, same, trued


def protected(name):
    """Creates a repository whose `stable` only moves forward, and whose `main` is platform's."""
    api = create(name)
    for branch in ["stable", "topic"]:
        api.branch(branch, api.tip()).expect(201)
    rule = ["branch-rule", "set", "--repo", f"acme/{name}", "--reason", "a test"]
    trued(*rule, f"{name}-stable", "--branch", "stable")
    trued(*rule, f"{name}-main", "--branch", "main", "--user", "platform")
    return api


def clone(url):
    Git(".")("clone", "-q", url, "clone")
    git = Git("clone")
    git("commit", "-q", "--allow-empty", "-m", "next")
    return git


def refused(git, refspec, reason):
    result = git.run("push", "origin", refspec, check=False)
    assert result.returncode != 0 and reason in result.stderr.decode(), result


def check_pushes(name, url):
    api = protected(name)
    git = clone(url)
    git("push", "-q", "origin", "HEAD:stable", "HEAD:topic")
    before = api.refs()
    unrelated = git("commit-tree", "-m", "unrelated", "HEAD^{tree}")
    refused(git, "HEAD:main", f"{name}-main")
    for refspec in ["+HEAD~:stable", f"+{unrelated}:stable", ":stable", "HEAD:refs/tags/stable",
                    "HEAD:refs/stable", "HEAD:refs/tags/heads/stable"]:
        refused(git, refspec, f"{name}-stable")
    refused(git, f"{unrelated}:refs/replace/{api.tip('stable')}", name)
    same(api.refs(), before)
    git("push", "-q", "origin", f"+{unrelated}:topic", "HEAD:refs/tags/v1")

    trued("branch-rule", "remove", f"{name}-stable", "--reason", "a test")
    git("push", "-q", "origin", "+HEAD~:stable")


def rules_over_http():
    check_pushes("http", clone_url("http", "writer"))


def rules_over_ssh():
    check_pushes("ssh", f"ssh://git@{os.environ['SSH_ADDRESS']}/acme/ssh.git")


def rules_over_the_api():
    api = protected("rest").using("writer", router=1)
    first = api.tip()
    second = api.commit("stable", {"file": "text"}).expect(201).json()["sha"]
    before = api.refs()
    for rule, response in [
        ("main", api.commit("main", {"file": "text"})),
        ("main", api.send("PUT", "/contents/file", {"message": "m", "content": encode(b"x")})),
        ("main", api.send("POST", "/merges", {"base": "main", "head": "stable"})),
        ("main", api.send("PATCH", "/git/refs/heads/main", {"sha": second})),
        ("stable", api.send("PATCH", "/git/refs/heads/stable", {"sha": first, "force": True})),
        ("stable", api.send("DELETE", "/git/refs/heads/stable")),
        ("stable", api.send("POST", "/git/refs", {"ref": "refs/tags/stable", "sha": first})),
    ]:
        assert f"rest-{rule}" in response.expect(403).json()["message"], response.body
    same(api.refs(), before)
    api.using("admin").send("POST", "/merges", {"base": "main", "head": "stable"}).expect(201)


def token_limited_to_refs():
    api = create("limited").using("agent")
    first = api.tip()
    api.branch("agent/one", first).expect(201)
    api.commit("agent/one", {"file": "text"}).expect(201)
    git = clone(clone_url("limited", "agent"))
    git("push", "-q", "origin", "HEAD:refs/heads/agent/two")

    before = api.refs()
    api.commit("main", {"file": "text"}).expect(403)
    api.branch("other", first).expect(403)
    api.send("POST", "/merges", {"base": "main", "head": "agent/one"}).expect(403)
    api.send("DELETE", "").expect(403)
    api.using("limited_admin").send("DELETE", "").expect(403)
    Client(role="limited_admin").send("POST", "/orgs/acme/repos", {"name": "bare"}).expect(201)
    for refspec in ["HEAD:main", "HEAD:refs/tags/agent/one", "HEAD:refs/heads/agent/a/b"]:
        refused(git, refspec, "remote rejected")
    same(api.refs(), before)


def lfs_with_a_signed_token():
    create("lfs")
    Git.SETTINGS += ["filter.lfs.process=git-lfs filter-process", "filter.lfs.required=true"]
    git = clone(clone_url("lfs", "writer"))
    git.run("lfs", "install", "--local")
    git.run("lfs", "track", "*.bin")
    pathlib.Path("clone/large.bin").write_bytes(b"large")
    git.run("add", ".")
    git.run("commit", "-q", "-m", "large")
    assert git("show", "HEAD:large.bin").startswith("version https://git-lfs")
    denied = git.run("lfs", "push", clone_url("lfs", "reader"), "main", check=False)
    assert denied.returncode != 0, denied
    git.run("push", "-q", "origin", "main")
    Git(".").run("clone", "-q", clone_url("lfs", "reader"), "second")
    same(pathlib.Path("second/large.bin").read_bytes(), b"large")
