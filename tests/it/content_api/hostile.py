"""Requests and repositories that try to learn, run or exhaust something."""

import base64
import os
import re
import urllib.parse
import zlib

from harness import DIFF, RAW, Client, Git, create, encode, import_repository, same
from inputs import declared_fields
from no_clone import creation, edit, grep, patch, refused

MIB = 1 << 20


def requests_for_every_route(name):
    """Yields a plausible and an invalid request for each operation of the OpenAPI document."""
    document = Client(role="nobody").get("/openapi.json")
    plausible = {"message": "m", "content": encode(b"x"), "ref": "refs/heads/new", "sha": "1" * 40,
                 "base": "main", "head": "main", "name": name}
    for template, operations in document["paths"].items():
        template = template.removeprefix("/api/v3")
        template = re.sub(r"^/repos/{[^}]*}/{[^}]*}", f"/repos/acme/{name}", template)
        template = re.sub(r"^/orgs/{[^}]*}", "/orgs/acme", template)
        for method in {"get", "put", "post", "patch", "delete"} & set(operations):
            fields = declared_fields(document, operations[method])
            known = {field: value for field, value in plausible.items() if field in fields}
            for value, query, body in [("main", "", known), ("%00..", "?page=x&ref=%ff", b"{")]:
                path = re.sub(r"{[^}]*}", value, template) + query
                yield method.upper(), path, None if method == "get" else body


def forbidden_looks_like_missing():
    requests = list(requests_for_every_route("secret"))
    assert len(requests) >= 50, requests
    requests += [("GET", "/repos/acme/secret/git/trees/main:", None),
                 ("PATCH", "/repos/acme/secret", {"default_branch": "main"})]

    def observe(role, request):
        response = Client(role=role).send(*request)
        varying = ("date", "x-request-id")
        headers = {name: value for name, value in response.headers.items() if name not in varying}
        return response.status, headers, response.body

    roles = ["outsider", "nobody"]
    missing = {role: [observe(role, request) for request in requests] for role in roles}
    for request, seen in zip(requests, missing["outsider"]):
        if request[1].startswith("/repos/"):
            same(seen[0], 404, request)
            # This one is for a name without a repository, so it checks an admin's request.
            if "/undelete" not in request[1]:
                same(observe("admin", request), seen, request)
    api = create("secret")
    before = api.refs()
    for role in roles:
        for request, seen in zip(requests, missing[role]):
            same(observe(role, request), seen, request)
    same(api.refs(), before)


def names_are_never_options():
    api = create("options")
    before = api.refs()
    written = os.path.abspath("written")
    names = [f"--output={written}", "--all", "-h", "--", "main:README.md", ":/.", "main@{0}", "@",
             "main^{tree}", "main..main", "^main", "main\nmain", "main\0", "../../HEAD", "*"]
    routes = ["/commits/{}", "/commits?sha={}", "/git/commits/{}", "/git/trees/{}", "/git/blobs/{}",
              "/branches/{}", "/git/ref/{}", "/readme?ref={}", "/contents/README.md?ref={}",
              "/contents/{}", "/compare/{}...main", "/compare/main...{}", "/tarball/{}",
              "/grep?pattern=a&ref={}", "/git/tags/{}", "/git/trees/{}:", "/git/trees/main:{}"]
    for name in names:
        quoted = urllib.parse.quote(name, safe="")
        for route in routes:
            api.send("GET", route.format(quoted)).expect(400, 404, 422)
        for field in ["path", "author"] if name != "@" else ["path"]:
            response = api.send("GET", f"/commits?{field}={quoted}").expect(200, 400, 404, 422)
            assert response.status != 200 or response.json() == [], (field, name)
        api.send("POST", "/merges", {"base": "main", "head": name}).expect(404, 422)
        api.send("POST", "/merges", {"base": name, "head": "main", "dry_run": True}).expect(404, 422)
        api.send("GET", f"/commits/{quoted}", headers=DIFF).expect(400, 404, 422)
        edit(api, {"path": "copy", "source": f"{name}:README.md"}).expect(404, 422)
        api.branch("new", name).expect(404, 422)
    for path in [".git/config", "a/.GIT/x", "../x", "a/../x", "a//b", "a\0b", "README.md/x", ""]:
        api.commit("main", {path: "x"}).expect(409, 422)
    assert not os.path.exists(written)
    same(api.refs(), before)

    api.commit("main", {"page.html": "<script>alert(1)</script>"}).expect(201)
    page = api.send("GET", "/contents/page.html", headers={"Accept": RAW}).expect(200)
    assert "html" not in page.headers["content-type"], page.headers
    same(page.headers["x-content-type-options"], "nosniff")
    assert "sandbox" in page.headers["content-security-policy"]
    conditional = {"Accept": RAW, "If-None-Match": page.headers["etag"]}
    api.send("GET", "/contents/page.html", headers=conditional).expect(304)


def router_memory():
    with open(f"/proc/{os.environ['ROUTER_PIDS'].split()[0]}/status") as status:
        return int(re.search(r"RssAnon:\s*(\d+)", status.read())[1]) * 1024


def commit_tree(git, listing):
    commit = git("commit-tree", "-m", "large", git("mktree", stdin=listing.encode()))
    git("update-ref", "refs/heads/main", commit)


def huge_file_is_streamed():
    size = 64 * MIB
    git = Git.init("huge", "--bare")
    blob = git("hash-object", "-w", "--stdin", stdin=(b"x" * 1023 + b"\n") * (size // 1024))
    commit_tree(git, f"100644 blob {blob}\thuge\n")
    api = import_repository("huge")
    shown = api.get("/contents/huge")
    same((shown["size"], shown["content"], shown["encoding"]), (size, "", "none"))

    for path, accept, length in [
        ("/contents/huge", RAW, size),
        (f"/git/blobs/{blob}", "application/json", size * 4 // 3),
    ]:
        limit = router_memory() + size // 2
        response = api.open("GET", path, headers={"Accept": accept})
        same(response.status, 200)
        received = 0
        while block := response.read(MIB):
            received += len(block)
            assert router_memory() < limit, f"the router buffers {path}"
        assert length <= received < length * 1.05, received
    [file] = api.get("/commits/main")["files"]
    same((file["filename"], file.get("patch")), ("huge", None))


def tree_bomb_is_truncated():
    """Nine small trees describe a thousand million files."""
    git = Git.init("bomb", "--bare")
    entry = "100644 blob " + git("hash-object", "-w", "--stdin", stdin=b"boom\n")
    for _ in range(9):
        listing = "".join(f"{entry}\t{number}\n" for number in range(10))
        entry = "040000 tree " + git("mktree", stdin=listing.encode())
    commit_tree(git, listing)
    api = import_repository("bomb")
    tree = api.get("/git/trees/main?recursive=1")
    assert tree["truncated"] and 0 < len(tree["tree"]) <= 100_000, len(tree["tree"])
    same(api.raw("/contents/1/2/3/4/5/6/7/8/9"), b"boom\n")


def small_requests_with_large_results():
    api = create("growing")
    copies = [{"path": f"{number}", "source": "main:"} for number in range(1000)]
    edit(api, *copies).expect(201)
    # Each copy is small, and each commit doubles the tree.
    for _ in range(12):
        response = edit(api, *copies[:100]).expect(201, 422)
        if response.status == 422:
            break
    response.expect(422)
    assert grep(api, "growing").expect(200).json()["truncated"]

    api = create("demanding")
    lines = "".join(f"{number}\n" for number in range(1_100_000))
    api.commit("main", {"lines": lines}).expect(201)
    refused(api.send("GET", "/commits/main", headers=DIFF), "the diff is too large")
    before = api.refs()
    for pattern in ["((a{255}){255}){255}", "(" * 2000 + "a" + ")" * 2000 + "{32767}", "(a*)*\\1b"]:
        grep(api, pattern).expect(422)

    data = zlib.compress(bytes(64))
    encoded = chr(ord("A") + len(data) - 1) + base64.b85encode(data, pad=True).decode()
    inflating = (f"diff --git a/x b/x\nnew file mode 100644\nindex {'0' * 40}..{'1' * 40}\n"
                 f"GIT binary patch\nliteral {40 << 30}\n{encoded}\n\n")
    copying = "".join(f"diff --git a/lines b/{number}\ncopy from lines\ncopy to {number}\n"
                      for number in range(900))
    for text in [inflating, copying, creation("a/" * 20_000 + "x"), creation("x", "y" * (8 << 20))]:
        patch(api, text).expect(422)
    same(api.refs(), before)


def slow_patch_is_refused():
    """Git compares the hunk at every line, and writes nothing until it is done."""
    api = create("slow")
    api.commit("main", {"file": "a\n" * 4_000_000}).expect(201)
    hunk = "@@ -2,40002 +2,40002 @@\n" + " a\n" * 40_000 + "-b\n+c\n a\n"
    refused(patch(api, f"--- a/file\n+++ b/file\n{hunk}"), "more than 60 s")
