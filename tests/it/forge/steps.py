"""Mirrors of a forge, as their readers and operators see them."""

import concurrent.futures
import hashlib
import os
import pathlib
import time

from fleet import (SSH, Fleet, advertise, count, git, request, run, same, shown, trued, url,
                   wait_until)
from server import STORED, Forge

FRESH = ["--max-staleness", "0s"]


def mirror_acme(forge, *options):
    add = ["mirror", "add", "acme/*", f"{forge.url}/acme", "--source-token-file", "token", *options]

    def is_added():
        result = trued(*add, check=False)
        assert result.returncode == 0 or "anonymous reads" in result.stderr, result
        return result.returncode == 0

    wait_until("the new router has said that it refuses anonymous reads", is_added)


def tip(name, token=None, ref="main"):
    return git("ls-remote", url(name, token), ref).stdout[:40]


def notes():
    return "\n".join(shown("status", check=False)["notes"])


def assert_relayed(name, token, forge, old):
    """The client sees what the forge has, and nothing of the commit `old` in the mirror."""
    listed = lambda address: git("ls-remote", address).stdout
    same(listed(url(name, token)), listed(forge.root / f"{name}.git"), name)
    git("init", "-q", "probe")
    fetched = git("-C", "probe", "fetch", url(name, token), old, check=False)
    assert fetched.returncode != 0, fetched
    path = name if "/" in name else f"@/{name}"
    assert request(f"api/v3/repos/{path}/commits/{old}", token)[0] in (404, 503)


def in_parallel(work, items):
    with concurrent.futures.ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(work, items))


def reads_wait_for_pulls():
    forge = Forge()
    first = forge.create("site")
    git("init", "-q", "ci")
    with Fleet():
        trued("exception", "pause", "mirrors-fresh", "--for", "1h", "--reason", "a test")
        trued("mirror", "add", "site", f"{forge.url}/site.git")
        unpulled = git("clone", url("site"), "early", check=False)
        assert "no data yet: pulls are paused" in unpulled.stderr, unpulled
        trued("repo", "import", "--name", "imported", forge.root / "site.git")
        trued("mirror", "add", "imported", f"{forge.url}/site.git", "--yes")
        same(tip("imported"), first)
        trued("exception", "end", "mirrors-fresh")
        same(tip("site"), first)

        # Without a limit, only a request makes a reader wait.
        pushed = forge.commit("site")
        same(tip("site"), first)
        trued("mirror", "sync", "site")
        git("-C", "ci", "fetch", url("site"), pushed)

        # Within its limit, a mirror is pulled only for what it lacks.
        trued("mirror", "set", "site", "--max-staleness", "1h")
        same(tip("site"), pushed)
        newer = forge.commit("site")
        same(tip("site"), pushed)
        git("-C", "ci", "fetch", url("site"), newer)
        newest = forge.commit("site")
        same(request(f"api/v3/repos/@/site/commits/{newest}")[0], 200)

        trued("mirror", "set", "site", *FRESH)
        same(tip("site"), newest)
        last = forge.commit("site")
        same(tip("site"), last)
        assert "trued-warning" not in advertise("site")[1] and "mirror" not in notes()
        trued("exception", "pause", "mirrors-fresh", "--for", "1h", "--reason", "a test")
        forge.commit("site")
        _, headers, text = advertise("site")
        assert last in text and "pulls are paused" in headers["trued-warning"], headers


def forge_decides_who_reads():
    forge = Forge()
    recreated = ["emptied", "replaced", "taken", "headless", "rehashed"]
    names = ["app", "revoked", "rewritten", *recreated]
    old = {name: forge.create(f"acme/{name}", [STORED, "ann", "bob"]) for name in names}
    forge.create("acme/open")
    forge.create("other/secret", [STORED, "ann"])
    forge.create("local", ["ann"])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s", authorizer_grace="1h"):
        mirror_acme(forge, *FRESH)
        trued("repo", "create", "local")
        status = lambda name, token: advertise(f"acme/{name}", token)[0]
        same([status("app", token) for token in [None, "eve"]], [401, 404])
        same((status("absent", "ann"), count("repositories")), (404, 1))
        same(in_parallel(lambda name: status(name, "ann"), names), [200] * 8)
        same([status("open", None), advertise("ACME/App", "bob")[0]], [200, 200])
        same(count("mirrors"), 9)
        users = shown("sql", "SELECT DISTINCT actor FROM audit_log WHERE actor LIKE 'forge-%'")
        same(len(users["rows"]), 1)

        # The forge grants only reads, only of its mirrors, and only by an advertisement.
        same(request("acme/app.git/info/refs?service=git-receive-pack", "ann")[0], 403)
        same([advertise(name, "ann")[0] for name in ["local", "other/secret"]], [404, 404])
        for path in ["..%2Fother%2Fsecret", "%252e%252e/other/secret", "app.git%3F", "app%23"]:
            same(status(path, "ann"), 404, path)
        assert all(path.startswith("/acme/") and ".." not in path for _, path in forge.requests)
        forge.mode = "login"
        same(status("revoked", "eve"), 404)
        forge.mode = "up"

        forge.readers["acme/revoked"].remove("ann")
        forge.readers["acme/open"].remove(None)
        same([status("revoked", "ann"), status("open", None)], [404, 401])

        # Another repository takes the name, with other readers.
        forge.create("acme/emptied", [STORED, "eve"], is_empty=True)
        unrelated = forge.create("acme/replaced", [STORED, "eve"])
        forge.create("acme/taken", ["eve"])
        forge.create("acme/headless", [STORED, "eve"])
        forge.git("acme/headless", "symbolic-ref", "HEAD", "refs/heads/unborn")
        forge.create("acme/rehashed", [STORED, "eve"], options=["--object-format=sha256"])
        for name in recreated:
            assert_relayed(f"acme/{name}", "eve", forge, old[name])
        for name in recreated:
            assert f"mirror acme/{name}: " in notes(), notes()
        same(request("api/v3/repos/acme/replaced/commits", "eve")[0], 404)

        # The stored token follows no transfer, and a token's reach no rename.
        forge.moved.update({"acme/moved": "other/secret", "acme/renamed": "acme/app"})
        token = trued("token", "create", "ci", "--kind", "git", "--read", "acme/*ed").stdout.strip()
        same([status("moved", token), status("renamed", token)], [404, 404])
        assert (STORED, "/acme/moved.git/info/refs?service=git-upload-pack") in forge.requests
        assert all(path.startswith("/acme/") for _, path in forge.requests)

        trued("mirror", "accept", "acme/replaced")
        wait_until("the new readers may read", lambda: request("api/v3/repos/acme/replaced", "eve")[0] == 200)
        same(tip("acme/replaced", "eve"), unrelated)

        # A forced update that keeps some history is no replacement.
        forge.commit("acme/rewritten")
        tip("acme/rewritten", "ann")
        amended = forge.commit("acme/rewritten", "--amend")
        same(tip("acme/rewritten", "ann"), amended)

        # Only recent readers continue during an outage.
        forge.deleted_tokens.add("bob")
        same(status("revoked", "bob"), 404)
        forge.mode = "down"
        same([status("revoked", "ann"), status("app", "eve"), status("app", "bob")], [503] * 3)
        clone = git("clone", url("acme/app", "ann"), "app")
        assert "remote: warning: this mirror may be behind" in clone.stderr, clone
        assert "mirror acme/app: reads may get old data" in notes(), notes()
        forge.mode = "up"
        pushed = forge.commit("acme/app")
        wait_until("the mirror has caught up", lambda: tip("acme/app", "ann") == pushed)


def old_refs_need_an_earlier_read():
    forge = Forge()
    limits = {"unlimited": [], "fresh": FRESH}
    old = {name: forge.create(name, [STORED, "ann"]) for name in limits}
    forge.create("acme/new", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge)
        for name, limit in limits.items():
            trued("mirror", "add", name, f"{forge.url}/{name}.git", "--source-token-file", "token", *limit)
            same(tip(name, "ann"), old[name])
        for goal in ["mirrors-fresh", "lookups-finish"]:
            trued("exception", "pause", goal, "--for", "1h", "--reason", "a test")

        # No pull can notice that the names now belong to other repositories.
        for name in limits:
            forge.create(name, [STORED, "ann", "eve"])
            assert_relayed(name, "eve", forge, old[name])
            status, _, text = request(f"api/v3/repos/@/{name}/commits/{old[name]}", "eve")
            assert status == 503 and "pulls are paused" in text, (name, status, text)
            same(request(f"api/v3/repos/@/{name}/commits/{old[name]}", "ann")[0], 200)
        same(tip("acme/new", "ann"), forge.git("acme/new", "rev-parse", "HEAD"))
        status, _, text = request("api/v3/repos/acme/new", "ann")
        assert status == 503 and "lookups are paused" in text, (status, text)

        trued("exception", "end", "mirrors-fresh")
        for name in limits:
            same(request(f"api/v3/repos/@/{name}/commits/{old[name]}", "eve")[0], 404)


def every_protocol_is_fresh():
    forge = Forge()
    forge.create("acme/app", [STORED, "ann"])
    work_tree = forge.root / "acme/app.git"
    (work_tree / ".gitattributes").write_text("large filter=lfs\n")
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
    os.environ["GIT_SSH_COMMAND"] = (f"ssh -F none -i {os.path.abspath('key')} -o BatchMode=yes "
                                     "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null")
    git("init", "-q", "ci")
    ci = lambda *arguments: git("-C", "ci", *arguments).stdout.strip()

    def fetch(remote, revision):
        ci("fetch", remote, revision)
        return ci("rev-parse", "FETCH_HEAD")

    def with_lfs(_):
        content = str(time.time())
        oid = hashlib.sha256(content.encode()).hexdigest()
        (forge.root / oid).write_text(content)
        pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {len(content)}\n"
        (work_tree / "large").write_text(pointer)
        forge.git("acme/app", "add", "-A")
        pushed = forge.commit("acme/app")
        same(fetch("origin", "main"), pushed)
        ci("lfs", "fetch", "origin", pushed)
        same(pathlib.Path(f"ci/.git/lfs/objects/{oid[:2]}/{oid[2:4]}/{oid}").read_text(), content)

    def through_api(revision):
        return request(f"api/v3/repos/acme/app/git/commits/{revision}", "ann")[2][8:48]

    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge, *FRESH)
        trued("ssh-key", "add", "ci", "key.pub", "--read", "acme/*")
        ci("remote", "add", "origin", url("acme/app", "ann"))
        over_ssh = lambda revision: fetch(f"ssh://git@{SSH}/acme/app.git", revision)
        for number in range(int(os.environ["FETCHES"])):
            for read in [over_ssh, lambda revision: fetch("origin", revision), through_api]:
                for is_by_id in [False, True]:
                    pushed = forge.commit("acme/app")
                    same(read(pushed if is_by_id else "main"), pushed, number)
            with_lfs(number)
        same(shown("status")["health"]["level"], "HEALTH_OK")


def load_on_the_forge_is_bounded():
    forge = Forge()
    forge.create("acme/app", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge, *FRESH)
        token = trued("token", "create", "ci", "--kind", "git", "--read", "**").stdout.strip()
        same(in_parallel(lambda _: advertise("acme/app", token)[0], range(20)), [200] * 20)

        # These arrive during one pull, and the next serves them all.
        forge.answers.clear()
        before = len(forge.requests)
        trued("mirror", "sync", "acme/app")
        wait_until("a pull has begun", lambda: len(forge.requests) > before)
        pushed = forge.commit("acme/app")
        pulls = count("attempt_history WHERE repair = 'pull'")
        with concurrent.futures.ThreadPoolExecutor(200) as pool:
            reads = [pool.submit(advertise, "acme/app", token) for _ in range(200)]
            time.sleep(3)
            same(len(forge.requests), before + 1, "pulls overlap")
            forge.answers.set()
        for status, headers, text in (read.result() for read in reads):
            assert status == 200 and pushed in text and "trued-warning" not in headers, (str(headers), text)
        same(count("attempt_history WHERE repair = 'pull'") - pulls <= 2, True)

        def flood(send):
            """Returns the statuses, and the advertisements a second at the forge."""
            forge.requests.clear()
            start = time.monotonic()
            statuses = set()

            def repeat(thread):
                number = 0
                while time.monotonic() < start + 6:
                    statuses.add(send(f"{thread}{(number := number + 1):039}")[0])

            in_parallel(repeat, range(1, 9))
            return statuses, time.monotonic() - start

        statuses, seconds = flood(lambda sha: request(f"api/v3/repos/acme/app/commits/{sha}", token))
        assert statuses == {404} and forge.pulls() <= 2 * seconds + 1, (statuses, forge.pulls())
        for secret in [token, "ann"]:
            statuses, _ = flood(lambda name: advertise(f"acme/{name}", secret))
            assert statuses <= {404, 503}, statuses
            assert len({path for _, path in forge.requests}) <= 100, len(forge.requests)
        same([count(table) for table in ["repositories", "imports", "tombstones"]], [1, 0, 0])
        same(shown("status")["health"]["level"], "HEALTH_OK")


def prefix_is_reserved_and_recovered():
    forge = Forge()
    for name in ["one", "two", "replaced"]:
        forge.create(f"acme/{name}", [STORED, "ann"])
    add = ["mirror", "add", "acme/*", f"{forge.url}/acme", "--source-token-file", "token"]

    def refused(reason, *arguments):
        result = trued(*arguments, check=False)
        assert result.returncode and reason in result.stderr, result

    with Fleet(auto_create="true"):
        trued("repo", "create", "acme/own")
        refused("has other repositories, such as acme/own", *add)
        trued("repo", "rename", "acme/own", "own", "--reason", "a test")
        trued("repo", "create", "acme/one")
        trued("repo", "rename", "acme/one", "gone")
        trued("repo", "create", "acme/gone")
        trued("repo", "remove", "acme/gone", "--yes", "--reason", "a test")
        refused("--yes", *add)
        trued(*add, "--yes", *FRESH)
        refused("acme/* is already mirrored", "mirror", "add", "*", forge.url)
        for name in ["acme/new", "ACME/new"]:
            refused("reserved for mirrors", "repo", "create", name)
            refused("reserved for mirrors", "repo", "rename", "own", name, "--reason", "a test")
            refused("reserved for mirrors", "repo", "fork", "own", name)
            refused("reserved for mirrors", "repo", "import", "--name", name, forge.root / "acme/one.git")
            refused("reserved for mirrors", "repo", "undelete", "acme/gone", "--name", name)
            pushed = git("-C", forge.root / "acme/one.git", "push", url(name), "main", check=False)
            assert pushed.returncode and "reserved for mirrors" in pushed.stderr, pushed
        refused("reserved for mirrors", "repo", "undelete", "acme/gone")
        assert tip("acme/one") and tip("acme/replaced")
        refused("reserved for mirrors", "mirror", "remove", "acme/one")
        trued("mirror", "set", "acme/*", "--protected")
        forge.create("acme/replaced", [STORED, "eve"])
        tip("acme/replaced")
        # An evicted mirror returns.
        trued("repo", "remove", "acme/one", "--yes", "--reason", "a test")
        assert tip("acme/one")
        stored = lambda pattern: "".join(
            path.read_text() for path in pathlib.Path("trued-data/fileservers").glob(pattern))
        wait_until("the changes are stored", lambda:
                   stored("*/policy.json").replace("\\", "").count('"protected":true') == 3
                   and stored("*/repositories/*/*/*.record").count("was replaced") == 3)

    for path in pathlib.Path("trued-data").glob("*.db*"):
        path.unlink()
    run(os.environ["PROGRAM"], "inventory", "rebuild", "--data", "trued-data")
    with Fleet(authorizer=forge.authorizer):
        wait_until("the mirrors are back", lambda: advertise("acme/one", "ann")[0] == 200)
        wait_until("new ones appear", lambda: advertise("acme/two", "ann")[0] == 200)
        mirror = shown("mirror", "show", "acme/one")
        same((mirror["max_staleness_ms"], mirror["protected"]), (0, True))
        same(request("api/v3/repos/acme/replaced", "eve")[0], 404)


def branch_rules_protect_a_mirror():
    forge = Forge()
    root = forge.create("acme/app", [STORED])
    old = forge.commit("acme/app")
    for branch in ["release/1", "release/2", "topic"]:
        forge.git("acme/app", "branch", branch)
    with Fleet():
        mirror_acme(forge, "--yes", "--protected", *FRESH)
        trued("branch-rule", "set", "kept", "--repo", "acme/*", "--branch", "main", "--branch",
              "release/*", "--user", "nobody", "--reason", "a test")
        same(tip("acme/app"), old)
        amended = forge.commit("acme/app", "--amend")
        forward = forge.git("acme/app", "commit-tree", "-m", "next", "-p", old, f"{old}:")
        forge.git("acme/app", "branch", "-D", "release/1")
        for branch, commit in [("release/1/x", old), ("release/2", forward), ("topic", root)]:
            forge.git("acme/app", "branch", "-f", branch, commit)
        refs = ["main", "release/1", "release/1/x", "release/2", "topic"]
        same([tip("acme/app", ref=ref) for ref in refs], [old, old, "", forward, root])
        assert "by policy, branch rules keep 2 refs" in notes(), notes()
        same(shown("status")["health"]["level"], "HEALTH_OK")

        trued("mirror", "accept", "acme/app")
        same([tip("acme/app", ref=ref) for ref in refs], [amended, "", old, forward, root])
        assert "mirror" not in notes(), notes()
        forge.commit("acme/app", "--amend")
        same(tip("acme/app"), amended)


def hung_forge():
    forge, other = Forge(), Forge("other")
    names = [f"acme/{number}" for number in range(12)]
    tips = [forge.create(name) for name in names]
    other.create("site")
    with Fleet():
        mirror_acme(forge, "--yes", *FRESH)
        trued("mirror", "add", "site", f"{other.url}/site.git", *FRESH)
        same(in_parallel(tip, names), tips)
        forge.answers.clear()
        pushed = [forge.commit(name) for name in names]
        for (status, headers, text), old in zip(in_parallel(advertise, names), tips):
            assert status == 200 and old in text and "may be behind" in headers["trued-warning"]
        assert "reads may get old data" in notes(), notes()

        # The hang is remembered, and it leaves pulls for other hosts.
        start = time.monotonic()
        same(in_parallel(tip, names), tips)
        print(f"reads of a forge that is known to hang: {time.monotonic() - start:.1f} s")
        fresh = other.commit("site")
        same(tip("site"), fresh)
        assert "trued-warning" in request("api/v3/repos/acme/0/commits")[1]
        forge.answers.set()
        wait_until("all have caught up", lambda: in_parallel(tip, names) == pushed)
        wait_until("status is quiet", lambda: "mirror" not in notes())
