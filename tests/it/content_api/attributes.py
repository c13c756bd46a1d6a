"""A write leaves a clone clean or is refused, and `download_url` follows LFS pointers."""

import hashlib
import os
import pathlib
import random

from harness import Client, Git, clone_url, create, encode, same

PATHS = ["a.txt", "d/a.txt", "d/e/b c.txt"]
PATTERNS = ["*", "*.txt", "a.*", "/a.txt", "d/**", '"b c.txt"', "e/"]
ATTRIBUTES = ["text", "-text", "text=auto", "!text", "eol=crlf", "eol=lf", "crlf", "crlf=input",
              "binary", "ident", "macro", "filter=other", "working-tree-encoding=UTF-16LE"]
PIECES = [b"a\n", b"b\r\n", b"c\r\n", b"\r", b"\0", b"$Id$ ", b"$Id: 1 $ ", b"$Id:\n", b"\xc3\xa9"]


def write(api, files, branch="main"):
    """A content of None deletes the file."""
    files = [{"path": path, "delete": True} if content is None else
             {"path": path, "content": encode(content), "encoding": "base64"}
             for path, content in files.items()]
    return api.send("POST", "/commits", {"branch": branch, "message": "edit", "files": files})


def refused(response, *words):
    message = response.expect(422).json()["message"]
    assert all(word in message for word in (".gitattributes", *words)), message


def is_clean(files, name):
    """Whether stock git leaves these blobs as they are after it has checked them out."""
    git = Git.init(name, "--template=")
    stream = b"commit refs/heads/main\ncommitter A <a@b> 1 +0000\ndata 0\n"
    for path, content in files.items():
        stream += b"M 644 inline %s\ndata %d\n%s\n" % (path.encode(), len(content), content)
    git("fast-import", stdin=stream)
    git("reset", "--hard")
    # Git compares the content only of files whose time has changed.
    for path in files:
        os.utime(f"{name}/{path}", (1, 1))
    return not git("status", "--porcelain")


def add_converts_line_endings(old, edits, name):
    """With text=auto a clone is clean either way, but `git add` converts a new file."""
    git = Git(name)
    for path, content in edits.items():
        if content and b"\r\n" in content and git("check-attr", "text", path).endswith("auto"):
            blob = git("hash-object", "-w", "--stdin", stdin=old.get(path, b""))
            git("update-index", "--cacheinfo", f"100644,{blob},{path}")
            git("add", path)
            if git.bytes("cat-file", "blob", f":{path}") != content:
                return True
    return False


def generate_edits(rng, files):
    edits = {}
    for path in rng.sample(PATHS + [".gitattributes", "d/.gitattributes"], rng.randint(1, 3)):
        if path in files and rng.random() < 0.2:
            edits[path] = None
        elif path in PATHS:
            edits[path] = b"".join(rng.choices(PIECES, k=rng.randint(0, 3)))
        else:
            lines = [f"{pattern} {' '.join(rng.sample(ATTRIBUTES, 2))}\n"
                     for pattern in ["[attr]macro", *rng.sample(PATTERNS, 2)]]
            edits[path] = "".join([*lines, ".* !working-tree-encoding\n"]).encode()
    return edits


def generated_writes_agree_with_stock_git():
    api = create("generated-attributes")
    rng = random.Random(1)
    files = {}
    statuses = set()
    for number in range(int(os.environ["WRITES"])):
        edits = generate_edits(rng, files)
        after = {path: data for path, data in {**files, **edits}.items() if data is not None}
        name = f"clone-{number}"
        is_valid = is_clean(after, name) and not add_converts_line_endings(files, edits, name)
        response = write(api, edits)
        same(response.status, 201 if is_valid else 422, f"{files} + {edits}: {response.body}")
        statuses.add(response.status)
        if is_valid:
            files = after
    same(statuses, {201, 422})


def changed_attributes_apply_to_existing_files():
    body = {"name": "converted", "object_format": "sha256"}
    Client().send("POST", "/orgs/acme/repos", body).expect(201)
    api = Client("/repos/acme/converted")
    text = {".gitattributes": b"*.txt text\n"}
    dos = {"d/a.txt": b"a\r\n"}
    refused(write(api, {**text, **dos}), "d/a.txt", "CRLF")
    write(api, {"first": b""}).expect(201)
    api.branch("dos", api.tip()).expect(201)
    write(api, text).expect(201)
    write(api, dos, "dos").expect(201)

    refs = api.refs()
    refused(write(api, text, "dos"), "d/a.txt")
    for method in ["merge", "squash"]:
        for base, head in [("main", "dos"), ("dos", "main")]:
            body = {"base": base, "head": head, "merge_method": method}
            refused(api.send("POST", "/merges", body), "d/a.txt")
    same(api.refs(), refs)

    write(api, {"d/.gitattributes": b"* binary\n"}, "dos").expect(201)
    api.send("POST", "/merges", {"base": "main", "head": "dos"}).expect(201)
    refused(write(api, {"d/.gitattributes": None}), "d/a.txt")
    write(api, {".gitattributes": b"*.txt text=auto\n", "d/.gitattributes": None}).expect(201)
    write(api, {"d/a.txt": b"b\r\n"}).expect(201)
    refused(write(api, {"d/new.txt": b"b\r\n"}), "d/new.txt")
    unknown = {".gitattributes": b"*.rc working-tree-encoding=bogus\n"}
    refused(write(api, {**unknown, "a.rc": b"a"}), "working-tree-encoding")
    encoded = {".gitattributes": b"*.rc working-tree-encoding=UTF-16\n"}
    refused(write(api, {**encoded, "a.rc": "a".encode("utf-16")}), "working-tree-encoding")

    # A merge does not read what a push has already stored with the same attributes.
    write(api, {".gitattributes": b"*.csv text\n"}).expect(201)
    Git(".").run("clone", "-q", clone_url("converted", "writer"), "converted")
    git = Git("converted")
    blob = git("hash-object", "-w", "--stdin", stdin=b"a\r\n")
    for mode in ["100644", "100755"]:
        git("update-index", "--add", "--cacheinfo", f"{mode},{blob},d.csv")
        git.run("commit", "-q", "-m", mode)
        git.run("push", "-q", "origin", "HEAD:refs/heads/pushed")
        api.send("POST", "/merges", {"base": "main", "head": "pushed"}).expect(201)


def pointer(content):
    oid = hashlib.sha256(content).hexdigest().encode()
    version = b"version https://git-lfs.github.com/spec/v1"
    return b"%s\noid sha256:%s\nsize %d\n" % (version, oid, len(content))


def download(api, path):
    return api.using("reader").send("GET", api.get(f"/contents/{path}")["download_url"])


def lfs_files_come_from_their_own_repository():
    api = create("media")
    write(api, {".gitattributes": b"*.bin filter=lfs -text\n"}).expect(201)
    api.send("POST", "/forks", {"organization": "acme", "name": "media-fork"}).expect(202)
    Git(".").run("clone", "-q", clone_url("media", "writer"), "media")
    git = Git("media")
    git.run("lfs", "install", "--local")
    content = b"secret" * 50_000
    pathlib.Path("media/a.bin").write_bytes(content)
    git.run("add", ".")
    git.run("commit", "-q", "-m", "asset")
    git.run("push", "-q")

    for wrong in [b"plain", pointer(content) + b"\n"]:
        body = {"message": "edit", "content": encode(wrong)}
        refused(api.send("PUT", "/contents/b.bin", body), "b.bin", "LFS")
    write(api, {"b.bin": pointer(content), "empty.bin": b""}).expect(201)
    git.run("pull", "-q")
    os.utime("media/b.bin", (1, 1))
    same(git("status", "--porcelain"), "")
    same(download(api, "b.bin").expect(200).body, content)
    same(download(api, "empty.bin").expect(200).body, b"")
    same(api.raw("/contents/b.bin"), pointer(content))

    for other in [Client("/repos/acme/media-fork"), create("media-unrelated")]:
        pointers = {"forged.bin": pointer(content), "absent.bin": pointer(b"no")}
        assert "git lfs push --all" in write(other, pointers).expect(422).json()["message"]
        write(other, {**pointers, ".lfsconfig": b""}).expect(201)
        forged = download(other, "forged.bin").expect(404)
        same(forged.body, download(other, "absent.bin").expect(404).body)
