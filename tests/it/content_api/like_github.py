"""What programs that were written for GitHub rely on, beyond its schema."""

from harness import RAW, Client, Git, create, encode, import_repository, same
from history import History


def with_files(name, files):
    history = History()
    history.commit("main", "root", files)
    Git.init(name, "--bare")("fast-import", "--quiet", stdin=history.stream)
    return import_repository(name)


def only_raw_text_has_a_charset():
    texts = {b"text": "é\n".encode(), b"large": b"x" + "é".encode() * 2**20}
    files = {**texts, b"latin": b"\xe9\n", b"binary": b"\0"}
    api = with_files("charsets", files)
    for path, content in files.items():
        response = api.send("GET", f"/contents/{path.decode()}", headers={"Accept": RAW}).expect(200)
        same(response.headers["content-type"].endswith("; charset=utf-8"), path in texts, path)
        same(response.body, content)


def linked_readme_is_followed():
    links = {b"README.md": b"docs/link", b"docs/link": b"../text", b"loop/README": b"README",
             b"outside/README": b"../../text"}
    files = {path: (b"120000", target) for path, target in links.items()}
    api = with_files("linked", {**files, b"text": b"read me"})
    same((api.raw("/readme"), api.get("/readme")["path"]), (b"read me", "text"))
    for directory in ["loop", "outside"]:
        api.send("GET", f"/readme/{directory}").expect(404)


def one_etag_never_names_two_archives():
    api = create("versioned")
    assert "etag" in api.send("GET", "/tarball/main?download=1").expect(200).headers
    api.commit("main", {"d/.gitattributes": "v export-subst\n", "d/v": "$Format:%D$"}).expect(201)
    first = api.send("GET", "/tarball/main?download=1").expect(200)
    assert "etag" not in first.headers, "a new tag may change the bytes"


def file_is_written_at_its_own_url():
    api = create("own-url")
    api.branch("topic", api.tip()).expect(201)
    for number, (ref, fields, status) in enumerate([
        ("main", {"branch": "main"}, 201), ("main", {}, 201), ("topic", {}, 422),
        ("refs/heads/topic", {"branch": "topic"}, 201), ("main", {"branch": "topic"}, 422),
    ]):
        body = {"message": "m", "content": encode(b"x"), **fields}
        api.send("PUT", f"/contents/new-{number}?ref={ref}", body).expect(status)


def fork_names_its_source():
    api = create("source")
    api.send("POST", "/forks?organization=acme", {"name": "child"}).expect(202)
    body = {"organization": "acme", "name": "grandchild"}
    fork = Client("/repos/acme/child").send("POST", "/forks", body).expect(202).json()
    same([fork[field]["name"] for field in ["parent", "source"]], ["child", "source"])
    same(Client().get(fork["url"])["source"]["name"], "source")
