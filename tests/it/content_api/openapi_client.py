"""Generates a client from openapi.json, and calls every route with it."""

import importlib
import pathlib
import sys
import tarfile
import typing
import zipfile

from harness import ROUTERS, TIMEOUT, TOKENS, Client, Git, encode, run, same, wait_until


def generate():
    pathlib.Path("config.yml").write_text("post_hooks: []")
    pathlib.Path("openapi.json").write_bytes(Client().send("GET", "/openapi.json").body)
    run(sys.executable, "-m", "openapi_python_client", "generate", "--path", "openapi.json",
        "--config", "config.yml", "--meta", "none", "--output-path", "made", "--fail-on-warning")
    sys.path.insert(0, ".")
    return {path.stem for path in pathlib.Path("made/api/default").glob("[a-z]*.py")}


def generated_client_calls_every_route():
    uncalled = generate()
    client = importlib.import_module("made").AuthenticatedClient(
        f"http://{ROUTERS[0]}", TOKENS["lister"], timeout=TIMEOUT, follow_redirects=True)

    def send(operation, *path, **arguments):
        function = importlib.import_module(f"made.api.default.{operation}").sync_detailed
        if "body" in arguments:
            arguments["body"] = typing.get_type_hints(function)["body"].from_dict(arguments["body"])
        uncalled.discard(operation)
        return function(*path, client=client, **arguments)

    def call(operation, *path, **arguments):
        response = send(operation, *path, **arguments)
        assert response.status_code < 300, (operation, response.content)
        assert type(response.parsed).__name__ != "ErrorBody", operation
        return response.parsed

    def on(operation, *path, **arguments):
        return call(operation, "lis", "made", *path, **arguments)

    for operation in ["get_api_root", "get_openapi", "get_user", "list_own_repositories"]:
        call(operation)
    call("create_own_repository", body={"name": "made", "auto_init": True})
    call("create_repository", "team", body={"name": "made-too"})
    for operation in ["get_owner", "list_repositories"]:
        call(operation, "lis")

    start = on("get_branch", "main").commit.sha
    edit = {"message": "m", "content": encode(b"text\n")}
    blob = on("put_file", "d/README", body=edit, idempotency_key="k").content.sha
    files = [{"path": "a", "content": "a"}]
    tip = on("commit_files", body={"message": "m", "files": files, "branch": "a/b", "start_point": start})
    on("merge", body={"base": "main", "head": "a/b", "dry_run": True})
    on("merge", body={"base": "main", "head": "a/b"})
    git = Git.init("tagger", "--bare")
    url = f"http://token:{TOKENS['lister']}@{ROUTERS[0]}/lis/made"
    git("fetch", "-q", url, "main:main")
    git("tag", "-a", "-m", "one", "v1", "main")
    git("push", "-q", url, "v1")

    for operation in ["get_repository", "get_root", "get_readme", "list_branches", "list_tags",
                      "list_refs", "list_all_matching_refs", "list_commits"]:
        on(operation)
    for operation, argument in [
        ("get_contents", "d"), ("get_contents", "d/README"), ("get_directory_readme", "d"),
        ("get_blob", blob), ("get_tree", "main"), ("get_tag", git("rev-parse", "v1")),
        ("get_git_commit", tip.sha), ("get_commit", "a/b"), ("compare", f"{start}...main"),
        ("get_ref", "heads/a/b"), ("get_or_list_refs", "heads"), ("get_or_list_refs", "tags/v1"),
        ("list_matching_refs", "heads/"),
    ]:
        on(operation, argument)
    same(on("grep", pattern="text", path=["d", "*.md"], ignore_case=True).files[0].path, "d/README")
    for revision in [[], ["a/b"]]:
        get = "get_" if revision else "get_default_"
        tar = tarfile.open(fileobj=on(f"{get}tarball", *revision).payload)
        archive = zipfile.ZipFile(on(f"{get}zipball", *revision, download=True).payload)
        for names in [tar.getnames(), archive.namelist()]:
            assert any(name.endswith("/a") for name in names), names

    on("create_ref", body={"ref": "refs/heads/new", "sha": start})
    on("update_ref", "heads/new", body={"source": "a/b"})
    on("delete_ref", "heads/new")
    on("delete_file", "d/README", body={"message": "m", "sha": blob})
    on("create_fork", body={"organization": "team", "name": "made-fork"})
    on("list_forks")
    on("update_repository", body={"description": "Made"})
    on("delete_repository")
    wait_until("it is restored", lambda: send("undelete_repository", "lis", "made", body={}).status_code == 200)
    on("purge_unreachable")
    on("transfer_repository", body={"new_owner": "team"})
    same(uncalled, set())
