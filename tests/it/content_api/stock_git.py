"""Compares the content API with stock git on the same history."""

import base64
import datetime
import io
import os
import tarfile
import zipfile

import generated
import history
from harness import Git, import_repository, quote, run, same

STATUSES = {"A": "added", "D": "removed", "M": "modified", "R": "renamed", "T": "changed"}


def lossy(path):
    return path.decode(errors="replace")


def path_of(entry):
    if "path_base64" in entry:
        return base64.b64decode(entry["path_base64"])
    return entry["path"].encode()


def ls_tree(git, *arguments):
    """Returns the path, mode, type, ID and size of each entry."""
    entries = []
    for record in git.bytes("ls-tree", "-z", "-l", *arguments).split(b"\0")[:-1]:
        fields, path = record.split(b"\t", 1)
        mode, kind, sha, size = fields.decode().split()
        entries.append((path, mode, kind, sha, None if size == "-" else int(size)))
    return entries


def sample(items, count):
    return items[::max(1, len(items) // count)]


def check_refs(git, api):
    listed = git("for-each-ref", "--format=%(refname) %(objectname)").splitlines()
    same(api.refs(), dict(line.split() for line in listed))
    for route, prefix in [("branches", "refs/heads"), ("tags", "refs/tags")]:
        names = git("for-each-ref", "--format=%(refname:lstrip=2)", prefix).split()
        expected = [(name, git("rev-parse", f"{prefix}/{name}^{{commit}}")) for name in names]
        found = [(ref["name"], ref["commit"]["sha"]) for ref in api.pages(f"/{route}?per_page=1")]
        same(sorted(found), sorted(expected), route)


def check_trees_and_files(git, api, revision):
    for query, options in [("", []), ("?recursive=1", ["-r", "-t"])]:
        tree = api.get(f"/git/trees/{revision}{query}")
        found = [(path_of(e), e["mode"], e["type"], e["sha"], e.get("size")) for e in tree["tree"]]
        same(found, ls_tree(git, *options, revision), f"tree of {revision}{query}")
        assert not tree["truncated"]
    for path, mode, kind, sha, size in sample(ls_tree(git, "-r", "-t", revision), 25):
        url = f"/contents/{quote(path)}?ref={revision}"
        shown = api.get(url)
        if kind == "tree":
            expected = [(path + b"/" + entry[0], entry[3]) for entry in ls_tree(git, sha)]
            same([(path_of(entry), entry["sha"]) for entry in shown], expected, url)
            continue
        same((path_of(shown), shown["sha"]), (path, sha), url)
        if kind == "commit":
            same(shown["type"], "submodule")
            same(shown["submodule_git_url"], "https://example.org/m")
            continue
        content = git.bytes("cat-file", "blob", sha)
        same(base64.b64decode(api.get(f"/git/blobs/{sha}")["content"]), content, sha)
        if mode == "120000":
            same((shown["type"], shown["target"]), ("symlink", content.decode()))
            continue
        same(api.raw(url), content, url)
        same(api.send("GET", shown["download_url"]).expect(200).body, content, url)
        same(shown["size"], size, url)
        if size <= 1 << 20:
            same(base64.b64decode(shown["content"]), content, url)


def check_history(git, api, paths):
    for path in [b"", *paths]:
        expected = git("log", "--format=%H", "main", "--", *([path] if path else [])).split()
        per_page = min(100, len(expected) // 3 + 1)
        query = f"&path={quote(path)}" if path else ""
        found = api.pages(f"/commits?sha=main&per_page={per_page}{query}")
        same([commit["sha"] for commit in found], expected, f"history of {path}")


def check_changes(git, files, old, new):
    raw = iter(git.bytes("diff", "-z", "--name-status", old, new).split(b"\0")[:-1])
    counts = iter(git.bytes("diff", "-z", "--numstat", old, new).split(b"\0")[:-1])
    expected = []
    paths = []
    for letter in raw:
        status = STATUSES[chr(letter[0])]
        previous = lossy(next(raw)) if status == "renamed" else None
        paths.append(next(raw))
        added, deleted, _ = next(counts).replace(b"-", b"0").split(b"\t", 2)
        if previous:
            next(counts), next(counts)
        expected.append((lossy(paths[-1]), status, previous, int(added), int(deleted)))
    fields = ["filename", "status", "previous_filename", "additions", "deletions"]
    same([tuple(map(file.get, fields)) for file in files], expected, f"{old}..{new}")
    for file, path in list(zip(files, paths))[:8]:
        if file["status"] in ("added", "removed", "modified"):
            diff = git.bytes("diff", old, new, "--", path)
            hunks = diff[diff.index(b"\n@@") + 1:-1] if b"\n@@" in diff else None
            if len(diff) < 100_000:
                same(file.get("patch"), hunks and lossy(hunks), f"patch of {path} in {new}")


def check_commit(git, api, sha):
    fields = git.bytes("log", "-1", "--format=%T%n%P%n%an%n%ae%n%at%n%cn%n%ce%n%ct%n%B", sha)
    tree, parents, *people, message = fields.decode().split("\n", 8)
    commit = api.get(f"/git/commits/{sha}")
    same((commit["tree"]["sha"], commit["message"]), (tree, message.rstrip("\n")))
    same([parent["sha"] for parent in commit["parents"]], parents.split())
    for role, (name, email, time) in [("author", people[:3]), ("committer", people[3:])]:
        date = datetime.datetime.fromtimestamp(int(time), datetime.timezone.utc)
        found = [commit[role][field] for field in ("name", "email", "date")]
        same(found, [name, email, date.strftime("%Y-%m-%dT%H:%M:%SZ")])
    old = parents.split()[0] if parents else git("hash-object", "-t", "tree", "--stdin")
    check_changes(git, api.pages(f"/commits/{sha}?per_page=100", "files"), old, sha)


def check_comparison(git, api, base, head):
    shown = api.get(f"/compare/{base}...{head}")
    behind, ahead = map(int, git("rev-list", "--left-right", "--count", f"{base}...{head}").split())
    status = [["identical", "behind"], ["ahead", "diverged"]][ahead > 0][behind > 0]
    same((shown["ahead_by"], shown["behind_by"], shown["status"]), (ahead, behind, status))
    merge_base = git("merge-base", base, head)
    same(shown["merge_base_commit"]["sha"], merge_base)
    commits = api.pages(f"/compare/{base}...{head}?per_page={min(100, ahead // 2 + 1)}", "commits")
    expected = git("rev-list", "--reverse", f"{base}..{head}").split()
    same([commit["sha"] for commit in commits], expected)
    if len(shown["files"]) < 300:
        check_changes(git, shown["files"], merge_base, head)


def tar_members(data):
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return [
            (m.name, m.mode, m.mtime, m.linkname, m.isfile() and tar.extractfile(m).read())
            for m in tar
        ]


def zip_members(data):
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        return [(m.filename, m.external_attr, archive.read(m)) for m in archive.infolist()]


def check_archives(git, api, revision):
    for route, kind, members in [("tarball", "tar", tar_members), ("zipball", "zip", zip_members)]:
        location = api.send("GET", f"/{route}/{revision}").expect(302).headers["location"]
        found = members(api.send("GET", location).expect(200).body)
        prefix = found[0][0].rstrip("/")
        assert prefix.endswith(git("rev-parse", f"{revision}^{{commit}}")[:7]), prefix
        expected = git.bytes("archive", f"--format={kind}", f"--prefix={prefix}/", revision)
        same(found, members(expected), route)


def check_merge(git, api, name, base, head):
    """Merges into a new branch that starts at `base`, and returns the status."""
    base, head = git("rev-parse", base, head).split()
    api.branch(name, base).expect(201)
    before = api.refs()
    response = api.send("POST", "/merges", {"base": name, "head": head})
    stock = git.run("merge-tree", "--write-tree", "-z", "--name-only", "--no-messages", base, head,
                    check=False)
    tree, *conflicts = stock.stdout.split(b"\0")[:-1]
    if git("merge-base", base, head) == head:
        response.expect(204)
    elif stock.returncode:
        same(response.expect(409).json()["conflicts"], [lossy(path) for path in conflicts])
    else:
        merge = response.expect(201).json()
        same(merge["commit"]["tree"]["sha"], tree.decode())
        same([parent["sha"] for parent in merge["parents"]], [base, head])
        before[f"refs/heads/{name}"] = merge["sha"]
    same(api.refs(), before)
    return response.status


def check_squash(git, api):
    base = git("rev-parse", "main")
    api.branch("squashed", base).expect(201)
    person = {"name": "Ann", "email": "ann@example.org", "date": "2023-11-14T22:13:20Z"}

    def squash(head, method="squash"):
        body = {"base": "squashed", "head": head, "merge_method": method, "committer": person}
        return api.send("POST", "/merges", body)

    squash("topic/clean", "rebase").expect(422)
    squash("topic/deep/conflict").expect(409)
    squash("side").expect(204)
    same(api.tip("squashed"), base)

    stock = Git(f"{git.directory}-squashed")
    run("git", "clone", "-q", "-b", "main", git.directory, stock.directory)
    stock("merge", "--squash", "origin/topic/clean")
    dates = [f"GIT_{role}_DATE={person['date']}" for role in ["AUTHOR", "COMMITTER"]]
    names = [f"GIT_{role}_{key.upper()}={person[key]}"
             for role in ["AUTHOR", "COMMITTER"] for key in ["name", "email"]]
    run("env", *dates, *names, "git", "-C", stock.directory, "commit", "-m",
        "Squash topic/clean into squashed")
    expected = stock("rev-parse", "HEAD")
    same(squash("topic/clean").expect(201).json()["sha"], expected)
    squash("topic/clean").expect(204)
    same(api.tip("squashed"), expected)


def check_commit_route(git, api):
    """The router writes trees itself, so their IDs must equal those of git's index."""
    api.branch("edited", git("rev-parse", "main")).expect(201)
    latin = b"caf\xe9/\xff"
    files = [
        {"path": "dir/sub/deep", "delete": True},
        {"path": "dir-a/b/c", "content": "", "mode": "100755"},
        {"path": "dir0", "content": "lines", "mode": "120000"},
        {"path_base64": base64.b64encode(latin).decode(), "content": "AP8=", "encoding": "base64"},
    ]
    body = {"branch": "edited", "message": "edit", "files": files}
    commit = api.send("POST", "/commits", body).expect(201).json()
    git("read-tree", "main")
    index = b"0 %s\tdir/sub/deep\0" % (b"0" * len(commit["sha"]))
    for mode, path, content in [
        (b"100755", b"dir-a/b/c", b""),
        (b"120000", b"dir0", b"lines"),
        (b"100644", latin, b"\0\xff"),
    ]:
        sha = git("hash-object", "-w", "--stdin", stdin=content)
        index += b"%s %s\t%s\0" % (mode, sha.encode(), path)
    git("update-index", "-z", "--index-info", stdin=index)
    same(commit["tree"]["sha"], git("write-tree"))


def check_subtrees(git, api):
    root = git("rev-parse", "main^{tree}").encode()
    for name in [b"main:", b"main:dir", b"main~1:dir/sub/", b"release/v1:caf\xe9", root + b":dir"]:
        tree = api.get(f"/git/trees/{quote(name)}?recursive=1")
        same(tree["sha"], git("rev-parse", name), name)
        same(tree, api.get(f"/git/trees/{tree['sha']}?recursive=1"), name)
    for name in ["main:absent", "main:lines", "main:module", "main:dir/..", ":dir"]:
        api.send("GET", f"/git/trees/{name}").expect(404)


def check_tag_objects(git):
    """Tags every type of object, in a repository of its own."""
    name = f"{git.directory}-tags"
    Git(".")("clone", "-q", "--bare", git.directory, name)
    git = Git(name)
    zoe = {"name": "Zoë", "email": "zoe@example.org", "date": "2023-11-14T22:13:20Z"}
    nobody = {"name": "", "email": "", "date": "1970-01-01T00:00:00Z"}
    tags = [("commit", "main", zoe, "one\n\ntwo\n"), ("tag", "release/v1", zoe, ""),
            ("tree", "main:dir", nobody, "tagger A <b> 1 +0000\n"),
            ("blob", "main:lines", zoe, "x" * 200_000)]
    for kind, target, tagger, message in tags:
        line = "tagger Zoë <zoe@example.org> 1700000000 +0530\n" if tagger is zoe else ""
        text = f"object {git('rev-parse', target)}\ntype {kind}\ntag {kind}\n{line}\n{message}"
        sha = git("hash-object", "-w", "-t", "tag", "--literally", "--stdin", stdin=text.encode())
        git("update-ref", f"refs/tags/{kind}", sha)
    api = import_repository(name).using("reader")
    for kind, target, tagger, message in tags:
        tag = api.get(api.get(f"/git/ref/tags/{kind}")["object"]["url"])
        same((tag["sha"], tag["tag"], tag["tagger"]), (git("rev-parse", kind), kind, tagger))
        same((tag["object"]["type"], tag["message"]), (kind, message[:64 << 10]))
        same(api.get(tag["object"]["url"])["sha"], git("rev-parse", target))
    for other in [api.tip(), "light", "release/v1~0", tag["sha"][:12], "1" * len(tag["sha"])]:
        api.send("GET", f"/git/tags/{other}").expect(404)


def awkward_history(object_format):
    git = history.awkward(object_format, object_format)
    api = import_repository(object_format)
    check_refs(git, api)
    for revision in ["release/v1", "topic/clean"]:
        check_trees_and_files(git, api, revision)
    check_subtrees(git, api)
    check_tag_objects(git)
    same(api.raw("/readme"), b"# Awkward\n")
    paths = [b"lines", b"dir", b"*", b":(top)lines", b"--output=x", b"caf\xe9/men\xfc", b"absent"]
    check_history(git, api, paths)
    for sha in git("rev-list", "--all").split():
        check_commit(git, api, sha)
    for base, head in [("topic/clean", "main"), ("side", "light"), ("main", "side"), ("main",) * 2]:
        check_comparison(git, api, base, head)
    check_archives(git, api, "release/v1")
    heads = ["topic/clean", "topic/deep/conflict", "side"]
    statuses = [check_merge(git, api, f"merged/{head}", "main", head) for head in heads]
    same(statuses, [201, 409, 204])
    check_squash(git, api)
    check_commit_route(git, api)


def awkward_sha1_history():
    awkward_history("sha1")


def awkward_sha256_history():
    awkward_history("sha256")


def own_history():
    """Uses the first COMMITS commits of the main line of the repository at CHECKOUT."""
    count = int(os.environ["COMMITS"])
    checkout = Git(os.environ["CHECKOUT"])
    tip = checkout("rev-list", "--first-parent", "--reverse", "HEAD").split()[:count][-1]
    git = Git.init("own", "--bare")
    pack = checkout.bytes("pack-objects", "-q", "--revs", "--stdout", stdin=f"{tip}\n".encode())
    git("index-pack", "--stdin", stdin=pack)
    git("update-ref", "refs/heads/main", tip)
    api = import_repository("own")
    check_trees_and_files(git, api, "main")
    check_history(git, api, [entry[0] for entry in sample(ls_tree(git, "-r", "-t", "main"), 5)])
    commits = git("rev-list", "main").split()
    for sha in sample(commits, 5 + count // 20):
        check_commit(git, api, sha)
    generated.check_own_history(git, api, sample(commits[:-1], 3 + count // 40))
    check_comparison(git, api, commits[:10][-1], "main")
    check_archives(git, api, "main")
    for sha in git("rev-list", "--merges", "main").split()[:1 + count // 50]:
        check_merge(git, api, f"merged/{sha}", f"{sha}^1", f"{sha}^2")
