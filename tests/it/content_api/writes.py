"""Writes through two routers: they are pushes, they serialize, and they survive a failure."""

import concurrent.futures
import functools
import http.server
import json
import os
import signal
import threading

from harness import Client, Git, clone_url, create, same, trued, wait_until

WRITERS = 20


def receive_events():
    """Returns a list that grows with each event."""
    events = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            events.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    address = ("127.0.0.1", int(os.environ["WEBHOOK_PORT"]))
    server = http.server.ThreadingHTTPServer(address, Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return events


def hook_log_events_and_undo():
    events = receive_events()
    api = create("logged").using("writer")
    first = api.tip()
    refused = api.branch("frozen", first).expect(403)
    assert "the hook says no" in refused.json()["message"], refused.body
    api.using("reader").commit("main", {"file": "text"}).expect(403)
    same(api.refs(), {"refs/heads/main": first})

    second = api.commit("main", {"file": "text"}).expect(201).json()["sha"]
    push = json.loads(trued("repo", "log", "acme/logged", "-o", "json"))["pushes"][0]
    same(push["pusher"], "ann")
    same([(ref["old"], ref["new"]) for ref in push["refs"]], [(first, second)])
    wait_until("the commit is announced", lambda: second in json.dumps(events))
    trued("repo", "undo", "acme/logged", "--yes")
    same(api.using(router=1).tip(), first)
    api.send("GET", "/contents/file").expect(404)


def race(api, write):
    """Calls `write(client, number)` from many threads at once, through both routers."""
    barrier = threading.Barrier(WRITERS)

    def writer(number):
        barrier.wait()
        return write(api.using(router=number % 2), number)

    with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool:
        return list(pool.map(writer, range(WRITERS)))


def commit_and_read_back(api, number):
    sha = api.commit("main", {f"files/{number}": str(number)}).expect(201).json()["sha"]
    other = api.using(router=1 - api.router)
    same(other.raw(f"/contents/files/{number}"), str(number).encode())
    return sha


def concurrent_commits():
    api = create("busy")
    first = api.tip()
    landed = race(api, commit_and_read_back)
    history = [commit["sha"] for commit in api.pages("/commits")]
    same(sorted(history), sorted([first, *landed]))
    same(len(api.get("/contents/files")), WRITERS)

    # With a fixed identity and date, identical requests produce the same commit.
    person = {"name": "Ann", "email": "ann@example.org", "date": "2024-01-01T00:00:00Z"}
    for content in [str, lambda number: "identical"]:
        fields = {"expected_head": api.tip(), "author": person, "committer": person}
        responses = race(api, lambda api, n: api.commit("main", {"one": content(n)}, **fields))
        same(sorted(response.status for response in responses), [201] + [409] * (WRITERS - 1))
        [winner] = [response.json() for response in responses if response.status == 201]
        same(api.tip(), winner["sha"])
        same([parent["sha"] for parent in winner["parents"]], [fields["expected_head"]])

    git = Git.init("clone", "--bare")
    git("fetch", "-q", clone_url("busy", "reader"), "main:main")
    git("fsck", "--strict")
    same(git("rev-list", "--count", "main"), str(WRITERS + 3))


def no_precondition_is_ignored():
    api = create("conditional")
    stale = api.tip()
    api.branch("topic", stale).expect(201)
    for branch in ["main", "topic"]:
        api.commit(branch, {branch: "text"}).expect(201)
    before = api.refs()
    blob = api.get("/contents/main")["sha"]
    writes = [
        ("PUT", "/contents/new", {"message": "m", "content": ""}),
        ("DELETE", "/contents/main", {"message": "m", "sha": blob}),
        ("POST", "/commits", {"message": "m", "files": [{"path": "other", "content": ""}]}),
        ("POST", "/merges", {"base": "main", "head": "topic"}),
        ("PATCH", "/git/refs/heads/topic", {"sha": stale, "force": True}),
        ("DELETE", "/git/refs/heads/topic", {}),
    ]
    for method, path, body in writes:
        api.send(method, path, {**body, "expected_head": stale}).expect(409)
        api.send(method, path, {**body, "expected_sha": stale}).expect(422)
        api.send(method, f"{path}?expected_sha={stale}", body).expect(422)
        status = 409 if method == "DELETE" else 422
        api.send(method, f"{path}?expected_head={stale}", body).expect(status)
    body = {"ref": "refs/heads/new", "sha": stale, "expected_head": stale}
    api.send("POST", "/git/refs", body).expect(422)
    api.send("DELETE", "", {"expected_head": stale}).expect(422)
    same(api.refs(), before)
    for method, path, body in writes:
        tip = api.tip("topic" if path.endswith("topic") else "main")
        api.send(method, path, {**body, "expected_head": tip}).expect(200, 201, 204)


def paths_and_owners():
    api = create("paths")
    api.send("PUT", "/contents//d/a", {"message": "m", "content": ""}).expect(201)
    same(api.get("/contents//d/a")["path"], "d/a")
    for old, new in [("d/a", "d/a/index"), ("d/a/index", "d/a")]:
        files = [{"path": old, "delete": True}, {"path": new, "content": "text"}]
        api.send("POST", "/commits", {"message": "m", "files": files}).expect(201)
        same(api.raw(f"/contents/{new}"), b"text")
    same([len(api.get(f"/commits?path={path}")) for path in [".", "./d/a"]], [4, 3])
    same(api.get("/compare/acme:main~1...acme:main")["ahead_by"], 1)
    assert b"no fork or parent" in api.send("GET", "/compare/main...other:main").expect(404).body


def default_branch():
    api = create("default")
    api.branch("next/one", api.tip()).expect(201)
    api.commit("next/one", {"README.md": "next"}).expect(201)
    trued("branch-rule", "set", "default", "--repo", "acme/default", "--branch", "main",
          "--reason", "a test")
    change = {"name": "default", "default_branch": "next/one", "private": True}
    for role in ["reader", "writer", "limited_admin"]:
        api.using(role).send("PATCH", "", change).expect(403)
    for fields in [{"private": False}, {"expected_head": api.tip()}]:
        api.send("PATCH", "", change | fields).expect(422)
    api.send("PATCH", "", change | {"name": "out-of-the-rule"}).expect(403)
    for branch in ["absent", "", "HEAD", "../tags/v1", "main\n"]:
        api.send("PATCH", "", {"default_branch": branch}).expect(422)
    api.send("PATCH", "", {"name": "default", "private": False}).expect(422)

    def observe():
        routers = [api.using(router=number) for number in range(2)]
        return {(router.get("")["default_branch"], router.raw("/readme")) for router in routers}

    same(observe(), {("main", b"# default\n")})
    same(api.send("PATCH", "", change).expect(200).json()["default_branch"], "next/one")
    same(observe(), {("next/one", b"next")})
    head = Git(".")("ls-remote", "--symref", clone_url("default", "reader"), "HEAD")
    assert head.startswith("ref: refs/heads/next/one\t"), head
    same(trued("audit", "-o", "json").count(b'"repo.set-head"'), 1)


def prepare_failover():
    api = create("failover")
    api.branch("topic", api.tip()).expect(201)
    api.commit("topic", {"topic": "text"}).expect(201)


def content_reads(number, repository):
    """Counts a repository's content reads in a fileserver's operation log."""
    path = f"{os.environ['FLEET']}/fs-{number}/log/operations.jsonl"
    if not os.path.exists(path):
        return 0
    with open(path) as log:
        fields = ['"operation":"content"', f'"repository":{repository},']
        return sum(all(field in line for field in fields) for line in log)


def no_request_fails_with_a_dead_fileserver():
    api = Client("/repos/acme/failover")
    for _ in range(10):
        api.raw("/readme")
    reads = functools.partial(content_reads, repository=api.get("")["id"])
    wait_until("reads are logged", lambda: sum(map(reads, [1, 2, 3])) >= 10)
    preferred = max([1, 2, 3], key=reads)
    os.kill(int(os.environ["AGENT_PIDS"].split()[preferred - 1]), signal.SIGKILL)

    for number in range(4):
        api = api.using(router=number % 2)
        for path in ["", "/branches", "/readme", "/commits", "/compare/main...topic"]:
            api.get(path)
        commit_and_read_back(api, number)
    api.send("POST", "/merges", {"base": "main", "head": "topic"}).expect(201)
    same(api.using(router=0).raw("/contents/topic"), b"text")
