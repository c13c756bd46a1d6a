"""Provokes every status and shape of every route. A new route fails the test until it is here."""

from functools import partial

from harness import encode, import_repository, same, trued
from history import History, awkward
from libraries import token
from strict_client import StrictClient

OBJECT = "application/vnd.github.object"
ABSENT = "1" * 40
# Valid in a ref or a path, but not in a URI or its template.
ODD = 'é{x}|"%#'
SUBMODULE_URLS = {"scp": "git@example.org:a/b.git", "relative": "../b.git", "local": "/srv/a b"}
IDENTITIES = [
    b" <> 0 +0000",
    b"Ren\xe9 <not an address> 1700000000 -1200",
    b"After 9999 <late@example.org> 300000000000 +1400",
]


def every_route():
    client = StrictClient()
    secret = token(trued={"admin": ["**"]})
    git = unusual_history("strict")
    import_repository("strict")
    try:
        with client.connect(secret) as github:
            call = partial(client.call, github=github)
            in_repository = partial(call, owner="acme", repo="strict")
            accounts(call)
            contents(in_repository)
            objects(in_repository, git)
            refs(in_repository, git)
            writes(in_repository, git)
            repositories(call)
        # By default, githubkit drops the fields that GitHub does not have.
        with client.connect(secret, rest_api_validate_body=False) as github:
            squash(partial(in_repository, github=github, repo="strict-fork"))
    finally:
        client.finish()


def unusual_history(name):
    """Adds branches and tags with values that GitHub's schema has no obvious place for."""
    git = awkward(name, "sha1")
    modules = "".join(f'[submodule "{path}"]\n\tpath = {path}\n\turl = {url}\n'
                      for path, url in SUBMODULE_URLS.items())
    history = History()
    history.commit(ODD, "odd", {
        ODD.encode(): b"odd\n",
        b"large": b"\0" * (2**20 + 1),
        b"docs/README": b"read me\n",
        b"linked/README": (b"120000", b"../docs/README"),
        b".gitmodules": modules.encode(),
        **{path.encode(): (b"160000", ABSENT.encode()) for path in [*SUBMODULE_URLS, "unlisted"]},
    })
    for number, identity in enumerate(IDENTITIES):
        history.stream += b"commit refs/heads/identity/%d\ncommitter %s\n" % (number, identity)
        history.stream += b"data 0\ntag identity-%d\nfrom :1\n" % number
        history.stream += b"tagger %s\ndata 0\n" % identity
    history.stream += b"tag no-tagger\nfrom :1\ndata 0\n"
    git("fast-import", "--quiet", stdin=history.stream)
    for tag, target in [("of-tag", "release/v1"), ("of-tree", "main:"), ("of-blob", "main:lines")]:
        git("tag", "-a", "-m", tag, tag, target)
    git("tag", f"tag-{ODD}", "main")
    git("branch", "squashed", "main")
    return git


def accounts(call):
    call(200, "GET /")
    call(200, "GET /openapi.json")
    call(200, "GET /user")
    for owner in ["acme", "@"]:
        call(200, "GET /orgs/{owner}", owner=owner)
    with StrictClient.connect("invalid") as github:
        call(401, "GET /user", github=github)
        call(401, "GET /…", github=github, owner="acme", repo="strict")
    with StrictClient.connect(token(sub="idp|a@example.org", trued={"read": ["acme/*"]})) as github:
        call(200, "GET /user", github=github)
        call(200, "GET /…", github=github, owner="acme", repo="strict")
        call(403, "DELETE /…", github=github, owner="acme", repo="strict")


def contents(call):
    route = "GET /…/contents/{path}"
    call(200, "GET /…/contents")
    for path in ["", "dir", "lines", "empty", "link", "module", b"caf\xe9", "a+b %41?#.txt"]:
        call(200, route, path=path)
        call(200, route, path=path, accept=OBJECT)
    for path in ["", ODD, "large", "unlisted", *SUBMODULE_URLS]:
        call(200, route, path=path, ref=ODD)
    call(404, route, path="absent")
    call(200, "GET /…/readme")
    for directory in ["docs", "linked"]:
        call(200, "GET /…/readme/{dir}", dir=directory, ref=ODD)
    call(404, "GET /…/readme/{dir}", dir="dir")
    for archive in ["tarball", "zipball"]:
        call(302, f"GET /…/{archive}")
        call(302, f"GET /…/{archive}/{{ref}}", ref="side")


def objects(call, git):
    for blob in ["main:empty", "main:binary"]:
        call(200, "GET /…/git/blobs/{file_sha}", file_sha=git("rev-parse", blob))
    call(404, "GET /…/git/blobs/{file_sha}", file_sha=ABSENT)
    for tree in ["main", "main:dir", "main:dir/sub", "identity/0"]:
        call(200, "GET /…/git/trees/{tree_sha}", tree_sha=tree)
    call(200, "GET /…/git/trees/{tree_sha}", tree_sha=git("rev-parse", "main:"), recursive="1")
    call(404, "GET /…/git/trees/{tree_sha}", tree_sha="main:absent")
    for line in git("for-each-ref", "refs/tags").splitlines():
        sha, kind, _ = line.split()
        call(200 if kind == "tag" else 404, "GET /…/git/tags/{tag_sha}", tag_sha=sha)

    identities = [f"identity/{number}" for number in range(len(IDENTITIES))]
    by_message = [f":/^{word}" for word in ["root", "rename", "types", "merge", "nothing", "last"]]
    for sha in git("rev-parse", *by_message, *identities).split():
        call(200, "GET /…/commits/{ref}", ref=sha)
        call(200, "GET /…/git/commits/{commit_sha}", commit_sha=sha)
    call(200, "GET /…/commits/{ref}", ref=ODD)
    call(404, "GET /…/git/commits/{commit_sha}", commit_sha=ABSENT)
    for branch in ["main", *identities]:
        call(200, "GET /…/commits", sha=branch)
    call(422, "GET /…/commits", since="yesterday")
    for basehead in ["side...main", "main...side", "main...topic/clean", f"{ODD}...{ODD}"]:
        call(200, "GET /…/compare/{basehead}", basehead=basehead)
    call(404, "GET /…/compare/{basehead}", basehead="main...identity/0")


def refs(call, git):
    trued("branch-rule", "set", "strict", "--repo", "acme/strict", "--branch", "side",
          "--reason", "a test")
    for listing in ["branches", "tags", "git/refs", "git/matching-refs"]:
        call(200, f"GET /…/{listing}")
    for branch in ["main", "side", "identity/0", ODD]:
        call(200, "GET /…/branches/{branch}", branch=branch)
    call(404, "GET /…/branches/{branch}", branch="absent")
    for ref in [f"heads/{ODD}", "tags/release/v1"]:
        call(200, "GET /…/git/ref/{ref}", ref=ref)
    for ref in ["heads/main", "tags"]:
        call(200, "GET /…/git/refs/{ref}", ref=ref)
        call(200, "GET /…/git/matching-refs/{ref}", ref=ref)

    old, new = git("rev-parse", "main~", "main").split()
    for status in [201, 422]:
        call(status, "POST /…/git/refs", data={"ref": "refs/heads/moved", "sha": old})
    call(200, "PATCH /…/git/refs/{ref}", ref="heads/moved", data={"sha": new})
    call(422, "PATCH /…/git/refs/{ref}", ref="heads/moved", data={"sha": old})
    call(204, "DELETE /…/git/refs/{ref}", ref="heads/moved")
    call(403, "DELETE /…/git/refs/{ref}", ref="heads/side")


def writes(call, git):
    for status, head in [(201, "topic/clean"), (204, "side"), (409, "topic/deep/conflict")]:
        call(status, "POST /…/merges", data={"base": "main", "head": head})
    route = "PUT /…/contents/{path}"
    edit = {"message": "edit", "content": encode(b"new\n")}
    call(201, route, path=ODD, data={**edit, "author": {"name": "Zoë", "email": "zoe"}})
    call(422, route, path=ODD, data=edit)
    for status, path in [(200, "empty"), (422, "link")]:
        call(status, route, path=path, data={**edit, "sha": git("rev-parse", f"main:{path}")})
    call(409, route, path="empty", data={**edit, "sha": ABSENT})
    for status, sha in [(409, ABSENT), (200, git("rev-parse", "main:binary"))]:
        call(status, "DELETE /…/contents/{path}", path="binary", data={"message": "rm", "sha": sha})
    call(201, "POST /…/commits", data={"message": "own", "files": [{"path": "a", "content": ""}]})
    call(200, "PATCH /…", data={"default_branch": "side"})
    call(422, "PATCH /…", data={"default_branch": "absent"})


def squash(call):
    call(200, "GET /…/grep", pattern="line")
    call(200, "POST /…/merges", data={"base": "squashed", "head": "side", "dry_run": True})
    body = {"base": "squashed", "head": "topic/clean", "merge_method": "squash"}
    commit = call(201, "POST /…/merges", data=body).json()
    call(422, "POST /…/merges", data={**body, "merge_method": "rebase"})
    same(len(commit["parents"]), 1, "the parents of a squash")


def repositories(call):
    for owner, name in [("acme", "nested/strict"), ("@", "strict")]:
        call(201, "POST /orgs/{owner}/repos", owner=owner, data={"name": name, "auto_init": True})
    call(201, "POST /user/repos", data={"name": "own", "description": "Mine"})
    call(200, "GET /user/repos")
    call(202, "POST /…/transfer", owner="@", repo="strict", data={"new_owner": "moved"})
    call = partial(call, owner="acme")
    for status in [201, 422]:
        call(status, "POST /orgs/{owner}/repos", data={"name": "strict-empty"})
    fork = {"organization": "acme", "name": "strict-fork"}
    for status in [202, 422]:
        call(status, "POST /…/forks", repo="strict", data=fork)
    for name in ["strict", "strict-empty", "strict-fork"]:
        call(200, "GET /…", repo=name)
    call(200, "PATCH /…", repo="strict-fork", data={"default_branch": "main"})
    call(200, "GET /…/forks", repo="strict")
    call(200, "GET /orgs/{owner}/repos", sort="pushed")
    call(202, "POST /…/purge-unreachable", repo="strict-fork")

    in_empty = partial(call, repo="strict-empty")
    for status, listing in [(200, "branches"), (200, "tags"), (409, "commits"), (404, "contents")]:
        in_empty(status, f"GET /…/{listing}")
    in_empty(201, "PUT /…/contents/{path}", path="first", data={"message": "root", "content": ""})

    call(204, "DELETE /…", repo="strict")
    call(404, "GET /…", repo="strict")
    call(200, "GET /…", repo="strict-fork")
    call(200, "POST /…/undelete", repo="strict")
