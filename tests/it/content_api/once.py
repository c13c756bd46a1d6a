"""A write with an Idempotency-Key takes effect once, and a repeat gets the first answer."""

import collections
import concurrent.futures
import http.client
import json
import os
import random
import signal
import threading

from harness import ROUTERS, TOKENS, create, encode, same, trued
from no_clone import refused

WRITERS = 20
# Its context stands twice in the file, so it would apply again.
PATCH = "--- a/file\n+++ b/file\n@@ -2,3 +2,4 @@\n a\n+new\n b\n c\n"


def keyed(api, key, method, path, body=None):
    return api.send(method, path, body, {"Idempotency-Key": key})


def answer(response):
    """Each router writes its own address into the URLs."""
    body = response.body
    for address in ROUTERS:
        body = body.replace(address.encode(), b"router")
    return response.status, body


def push_count(name):
    log = trued("repo", "log", f"acme/{name}", "--limit", "100", "-o", "json")
    return len(json.loads(log)["pushes"])


def every_write_is_answered_again():
    api = create("once")
    start = api.commit("main", {"file": "x\na\nb\nc\na\nb\nc\n", "d/e": "e"}).json()["sha"]
    blob = lambda path: api.get(f"/contents/{path}")["sha"]
    files = [{"path": "z", "content": "z", "mode": "100755"}, {"path": "a-b", "content": ""},
             {"path": "a/b", "source": "main:d"}, {"path": "README.md", "delete": True}]
    writes = [
        ("POST", "/commits", lambda: {"message": "m", "patch": PATCH}),
        ("POST", "/commits", lambda: {"message": "one\n\ntwo\n", "files": files}),
        ("PUT", "/contents/new", lambda: {"message": "m", "content": encode(b"new")}),
        ("DELETE", "/contents/new", lambda: {"message": "m", "sha": blob("new")}),
        ("POST", "/commits", lambda: {"message": "m", "branch": "topic", "start_point": start,
                                      "files": [{"path": "topic", "content": "t"}]}),
        ("POST", "/merges", lambda: {"base": "main", "head": "topic"}),
        ("POST", "/merges", lambda: {"base": "topic", "head": "main", "merge_method": "fast-forward"}),
        ("POST", "/commits", lambda: {"message": "m", "files": [{"path": "", "source": f"{start}:"}]}),
        ("POST", "/git/refs", lambda: {"ref": "refs/tags/v1", "sha": start}),
        ("PATCH", "/git/refs/tags/v1", lambda: {"source": "main", "force": True}),
        ("DELETE", "/git/refs/tags/v1", lambda: None),
        ("PATCH", "", lambda: {"default_branch": "topic"}),
    ]
    sent = []
    for number, (method, path, body) in enumerate(writes):
        request = (f"key-{number}", method, path, body())
        sent.append((request, answer(keyed(api, *request).expect(200, 201, 204))))
    api.send("PATCH", "", {"default_branch": "main"}).expect(200)
    api.commit("main", {"z": "another person's edit"}).expect(201)

    before = (api.refs(), push_count("once"))
    for request, first in sent:
        again = answer(keyed(api.using(router=1), *request))
        # A repository's sizes and times are as of now.
        same(again if request[2] else again[0], first if request[2] else first[0], request)
    same((api.refs(), push_count("once")), before)
    same(api.get("")["default_branch"], "main")


def keys_belong_to_one_user_and_one_request():
    api = create("keyed")
    body = {"message": "m", "files": [{"path": "a", "content": "a"}]}
    keyed(api, "k", "POST", "/commits", {**body, "expected_head": "1" * 40}).expect(409)
    first = keyed(api, "k", "POST", "/commits", body).expect(201).json()["sha"]
    refused(keyed(api, "k", "POST", "/commits", {**body, "message": "other"}), "another request")
    refused(keyed(api, "k", "DELETE", "/git/refs/heads/main"), "another request")
    refused(keyed(create("keyed-too"), "k", "POST", "/commits", body), "another request")
    refused(keyed(api, "k" * 256, "POST", "/commits", body), "255 bytes")
    same(api.tip(), first)

    theirs = keyed(api.using("writer"), "k", "POST", "/commits", body).expect(201).json()
    same(theirs["parents"][0]["sha"], first)
    for role in ["ann_reading", "ann_limited"]:
        keyed(api.using(role), "k", "POST", "/commits", body).expect(403)


def try_commit(router, name, key, timeout):
    """Returns the commit's ID, or nothing if the write must be sent again."""
    body = {"message": key, "files": [{"path": f"files/{key}", "content": key}]}
    headers = {"Authorization": f"Bearer {TOKENS['writer']}", "Idempotency-Key": key}
    connection = http.client.HTTPConnection(ROUTERS[router], timeout=timeout)
    try:
        connection.request("POST", f"/api/v3/repos/acme/{name}/commits", json.dumps(body), headers)
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()
    assert response.status in (201, 409, 429, 502, 503), (response.status, content)
    return json.loads(content).get("sha")


def a_repeat_finishes_the_push_of_a_dead_router():
    """The last two routers die between the vote and the commit, and after the commit."""
    for router in [-2, -1]:
        name = f"crashed{router}"
        api = create(name)
        same(try_commit(router, name, name, 60), None)
        sha = try_commit(0, name, name, 120)
        same([commit["sha"] for commit in api.pages("/commits")][:-1], [sha])


def twenty_writers_make_one_commit_for_each_key():
    api = create("impatient")
    victims = os.environ["ROUTER_PIDS"].split()[1:]
    routers = len(victims) + 1
    answers = {}
    tries = collections.Counter()
    lock = threading.Lock()

    def write(number):
        rng = random.Random(number)
        for key in [f"{number}-{turn}" for turn in range(3)]:
            while key not in answers:
                tries[key] += 1
                assert tries[key] < 2000, key
                timeout = rng.uniform(0.005, 0.05) * 1.5 ** min(tries[key], 15)
                if sha := try_commit(rng.randrange(routers), "impatient", key, timeout):
                    answers[key] = sha
            with lock:
                if victims and len(answers) >= 15 * (routers - len(victims)):
                    os.kill(int(victims.pop()), signal.SIGKILL)

    with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))
    assert not victims and sum(tries.values()) > 2 * len(answers), tries
    history = [(commit["commit"]["message"], commit["sha"]) for commit in api.pages("/commits")]
    same(sorted(history[:-1]), sorted(answers.items()))
