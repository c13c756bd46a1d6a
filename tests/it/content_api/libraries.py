"""Unmodified clients of GitHub, with tokens from PyJWT."""

import base64
import datetime
import json
import os
import pathlib
import subprocess
import time
import urllib.parse

import jwt

from harness import ROUTERS, TIMEOUT, Client, create, same

BASE_URL = f"http://{ROUTERS[0]}/api/v3"


def token(**overrides):
    claims = {"iss": "https://pyjwt.example", "aud": "trued-git", "sub": "platform",
              "exp": int(time.time()) + 1800, "trued": {"admin": ["acme/*"]}, **overrides}
    key = pathlib.Path(os.environ["FLEET"], "pyjwt.key").read_text()
    return jwt.encode(claims, key, algorithm="EdDSA")


def octokit():
    # Node.js resolves the imports of its standard input from the working directory.
    subprocess.run(
        ["node", "--input-type=module"],
        input=pathlib.Path(os.environ["OCTOKIT_SCRIPT"]).read_bytes(),
        cwd=os.environ["TRUED_TEST_NODE_PREFIX"],
        env={**os.environ, "BASE_URL": BASE_URL, "TOKEN": token()},
        timeout=TIMEOUT * 3,
        check=True,
    )


def pygithub():
    import github

    def connect(secret):
        return github.Github(
            base_url=BASE_URL, auth=github.Auth.Token(secret), per_page=2, timeout=TIMEOUT,
            retry=None, seconds_between_requests=0, seconds_between_writes=0,
        )

    def fails(status, call, *arguments, **options):
        try:
            call(*arguments, **options)
        except github.GithubException as error:
            same(error.status, status, error)
            return error
        raise AssertionError(f"{call.__name__}{arguments} succeeded")

    client = connect(token())
    org = client.get_organization("acme")
    org.create_repo("py", auto_init=True, private=True, description="ignored")
    for name in ["py-2", "py-3"]:
        org.create_repo(name)
    fails(422, org.create_repo, "py")
    same([repo.full_name for repo in org.get_repos()], ["acme/py", "acme/py-2", "acme/py-3"])
    same(org.get_repos().totalCount, 3)
    repo = client.get_repo("acme/py")
    same((repo.name, repo.owner.login, repo.default_branch), ("py", "acme", "main"))
    same(org.get_repo("py").id, repo.id)
    same(repo.private, True)
    for claims in [{"aud": "other"}, {"iss": "https://other.example"}, {"exp": 1_700_000_000}]:
        fails(401, connect(token(**claims)).get_repo, "acme/py")
    unsigned = jwt.encode(jwt.decode(token(), options={"verify_signature": False}), None, "none")
    fails(401, connect(unsigned).get_repo, "acme/py")

    # Refs.
    root = repo.get_branch("main").commit.sha
    for name in ["heads/topic/a", "heads/topic/b", "tags/v1"]:
        same(repo.create_git_ref(f"refs/{name}", root).object.sha, root)
    fails(422, repo.create_git_ref, "refs/tags/v1", root)
    same([branch.name for branch in repo.get_branches()], ["main", "topic/a", "topic/b"])
    same((repo.get_branches().totalCount, repo.get_git_refs().totalCount), (3, 4))
    same(repo.get_branch("topic/a").protected, False)
    same([(tag.name, tag.commit.sha) for tag in repo.get_tags()], [("v1", root)])
    same(len(list(repo.get_git_refs())), 4)
    matching = [ref.ref for ref in repo.get_git_matching_refs("heads/topic/")]
    same(matching, ["refs/heads/topic/a", "refs/heads/topic/b"])

    # Files.
    on_topic = {"branch": "topic/a"}
    zoe = github.InputGitAuthor("Zoë", "zoe@example.org", "2024-01-02T03:04:05Z")
    created = repo.create_file("docs/a b.txt", "create", "one\n", author=zoe, **on_topic)
    same(created["content"].decoded_content, b"one\n")
    old = created["content"].sha
    fails(422, repo.create_file, "docs/a b.txt", "again", "x", **on_topic)
    updated = repo.update_file("docs/a b.txt", "update", "two\n", old, **on_topic)
    fails(409, repo.update_file, "docs/a b.txt", "stale", "x", old, **on_topic)
    binary = repo.create_file("binary", "binary", b"\0\xff", **on_topic)["content"]
    same(base64.b64decode(repo.get_git_blob(binary.sha).content), b"\0\xff")
    same(repo.get_contents("docs/a b.txt", ref="topic/a").decoded_content, b"two\n")
    same([file.decoded_content for file in repo.get_contents("docs", ref="topic/a")], [b"two\n"])
    listing = [(entry.path, entry.type) for entry in repo.get_contents("", ref="topic/a")]
    same(listing, [("README.md", "file"), ("binary", "file"), ("docs", "dir")])
    paths = [entry.path for entry in repo.get_git_tree("topic/a", recursive=True).tree]
    same(paths, ["README.md", "binary", "docs", "docs/a b.txt"])
    tip = repo.delete_file("binary", "delete", binary.sha, **on_topic)["commit"].sha
    fails(404, repo.get_contents, "binary", ref="topic/a")
    same(repo.get_readme().path, "README.md")

    # History.
    author = repo.get_git_commit(created["commit"].sha).author
    date = datetime.datetime(2024, 1, 2, 3, 4, 5, tzinfo=datetime.timezone.utc)
    same((author.name, author.date), ("Zoë", date))
    messages = [commit.commit.message for commit in repo.get_commits(sha="topic/a")]
    same(messages[:-1], ["delete", "binary", "update", "create"])
    same(len(list(repo.get_commits(sha="topic/a", path="docs"))), 2)
    same(len(list(repo.get_commits(sha="topic/a", author="zoe@example.org"))), 1)
    same(repo.get_commits(sha="topic/a").totalCount, 5)
    same(repo.get_commits(sha="topic/a", path="docs").totalCount, 2)
    same(repo.get_commits(until=date).totalCount, 0)
    same([commit.commit.message for commit in repo.get_commits(sha="topic/a")[1:4]], messages[1:4])
    same(list(repo.get_commits(until=date)), [])
    commit = repo.get_commit(updated["commit"].sha)
    same([(file.filename, file.patch) for file in commit.files],
         [("docs/a b.txt", "@@ -1 +1 @@\n-one\n+two")])
    same((commit.stats.total, commit.parents[0].commit.message), (2, "create"))
    comparison = repo.compare("main", "topic/a")
    same((comparison.status, comparison.ahead_by, len(list(comparison.commits))), ("ahead", 4, 4))
    same([file.filename for file in comparison.files], ["docs/a b.txt"])
    for kind, magic in [("tarball", b"\x1f\x8b"), ("zipball", b"PK")]:
        for link in [repo.get_archive_link(kind), repo.get_archive_link(kind, "topic/a")]:
            same(Client().send("GET", link).expect(200).body[:2], magic)

    # Merges and ref updates.
    merge = repo.merge("main", "topic/a", "merge")
    same([parent.sha for parent in merge.parents], [root, tip])
    same(repo.merge("main", "topic/a"), None)
    repo.create_file("docs/a b.txt", "conflict", "three\n", branch="topic/b")
    same(fails(409, repo.merge, "main", "topic/b").data["conflicts"], ["docs/a b.txt"])
    ref = repo.get_git_ref("heads/topic/a")
    ref.edit(merge.sha)
    fails(422, ref.edit, root)
    ref.edit(root, force=True)
    same(repo.get_git_ref("heads/topic/a").object.sha, root)
    ref.delete()
    fails(404, repo.get_branch, "topic/a")

    # Forks.
    fork = repo.create_fork(organization="acme", name="py-fork")
    same((fork.full_name, fork.fork, repo.fork), ("acme/py-fork", True, False))
    same(client.get_repo("acme/py-fork").parent.full_name, "acme/py")
    same([branch.name for branch in fork.get_branches()], ["main", "topic/b"])
    single = org.create_fork(repo, name="py-main", default_branch_only=True)
    same([ref.ref for ref in single.get_git_refs()], ["refs/heads/main"])
    same(sorted(item.name for item in repo.get_forks()), ["py-fork", "py-main"])
    fails(422, repo.create_fork, organization="acme", name="py-2")

    repo.delete()
    fails(404, client.get_repo, "acme/py")
    same(fork.get_branch("main").commit.sha, merge.sha)


def github3_py():
    import github3

    client = github3.GitHubEnterprise(f"http://{ROUTERS[0]}", token=token())
    same(client.me().login, "platform")
    org = client.organization("acme")
    org.create_repository("three", private=True, auto_init=True)
    assert "acme/three" in [repo.full_name for repo in org.repositories()]
    repo = client.repository("acme", "three")
    root = repo.branch("main").commit.sha
    repo.create_branch_ref("topic", root)
    repo.create_ref("refs/tags/v1", root)
    same([branch.name for branch in repo.branches()], ["main", "topic"])
    same(([tag.name for tag in repo.tags()], len(list(repo.refs()))), (["v1"], 3))

    repo.create_file("docs/a", "create", b"one\n", branch="topic")
    repo.file_contents("docs/a", ref="topic").update("update", b"two\n", branch="topic")
    repo.file_contents("README.md", ref="main").update("update", b"read me\n")
    same((repo.file_contents("docs/a", ref="topic").decoded, repo.readme().decoded),
         (b"two\n", b"read me\n"))
    [(name, listed)] = repo.directory_contents("docs", ref="topic")
    same((name, repo.blob(listed.sha).decode_content()), ("a", "two\n"))
    same([entry.path for entry in repo.tree("topic", recursive=True).tree],
         ["README.md", "docs", "docs/a"])

    same([commit.message for commit in repo.commits(sha="topic", path="docs")], ["update", "create"])
    same(repo.git_commit(root).message, "Initial commit")
    assert repo.commit("topic").diff().endswith(b"-one\n+two\n")
    comparison = repo.compare_commits("main", "topic")
    assert comparison.ahead_by == 2 and comparison.diff().endswith(b"+two\n")
    merge = repo.merge("main", "topic")
    repo.file_contents("docs/a", ref="main").delete("delete", branch="main")
    assert repo.archive("tarball", "three.tar.gz", "main")
    ref = repo.ref("heads/topic")
    assert ref.update(merge.sha) and repo.edit("three", default_branch="topic")
    assert repo.edit("three", default_branch="main") and ref.delete()

    with_fay = github3.GitHubEnterprise(f"http://{ROUTERS[0]}", token=token(trued={"admin": ["**"]}))
    same(with_fay.repository("acme", "three").create_fork("fay").source.full_name, "acme/three")
    same([fork.full_name for fork in with_fay.repository("acme", "three").forks()], ["fay/three"])
    assert repo.delete()


def mcp_server():
    """The server has no setting for its URL, so Node.js loads a module that replaces the host."""
    redirect = ("const f=fetch;globalThis.fetch=(u,o)=>"
                f"f(String(u).replace('https://api.github.com','{BASE_URL}'),o)")
    program = "node_modules/@modelcontextprotocol/server-github/dist/index.js"
    server = subprocess.Popen(
        ["node", "--import", f"data:text/javascript,{urllib.parse.quote(redirect)}", program],
        cwd=os.environ["TRUED_TEST_NODE_PREFIX"], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        env={**os.environ, "GITHUB_PERSONAL_ACCESS_TOKEN": token(trued={"admin": ["**"]})},
    )

    def send(method, parameters):
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}
        server.stdin.write(json.dumps(request).encode() + b"\n")
        server.stdin.flush()
        return json.loads(server.stdout.readline())

    def call(tool, **arguments):
        arguments = {"owner": "acme", "repo": "mcp", **arguments}
        response = send("tools/call", {"name": tool, "arguments": arguments})
        assert "result" in response, (tool, response)
        return json.loads(response["result"]["content"][0]["text"])

    create("mcp")
    with server:
        send("initialize", {"protocolVersion": "2024-11-05", "capabilities": {},
                            "clientInfo": {"name": "test", "version": "1"}})
        call("create_branch", branch="topic")
        for text in ["one", "two"]:
            call("create_or_update_file", path="docs/a", content=text, message=text, branch="topic")
        same(call("get_file_contents", path="docs/a", branch="topic")["content"], "two")
        same([entry["name"] for entry in call("get_file_contents", path="")], ["README.md"])
        same(len(call("list_commits", sha="topic")), 3)
        for arguments, name in [({}, "platform/mcp"), ({"organization": "fay"}, "fay/mcp")]:
            fork = call("fork_repository", **arguments)
            same((fork["full_name"], fork["source"]["full_name"]), (name, "acme/mcp"))
