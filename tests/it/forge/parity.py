"""What works at a forge works through its mirror, and outlasts the forge's outage."""

import base64
import concurrent.futures
import contextlib
import hashlib
import hmac
import http.client
import json
import threading
import time
import urllib.parse
from collections.abc import Iterator

from fleet import (API, ROUTER, Fleet, advertise, count, git, request, run, same, send, shown,
                   trued, url, wait_until)
from server import STORED, Forge
from steps import FRESH, assert_relayed, in_parallel, mirror_acme, notes, tip

LONG = "a-token-of-thirty-characters-0"


def own_token(*options: str) -> str:
    return trued("token", "create", "ci", "--kind", "git", *(options or ["--read", "**"])).stdout.strip()


def complaints(goal: str = "mirrors-keep-up", column: str = "repository") -> list[str]:
    """Returns what the goal reports now."""
    trued("goal", "evaluate", goal, check=False)
    query = f"SELECT {column} FROM open_findings WHERE goal = '{goal}' ORDER BY 1"
    return [row[0] for row in shown("sql", query)["rows"]]


@contextlib.contextmanager
def trying(name: str, tokens: list[str]) -> Iterator[None]:
    """Sends a request with each token, and hangs up at the end without reading the responses."""
    with contextlib.ExitStack() as clients:
        for token in tokens:
            client = clients.enter_context(contextlib.closing(http.client.HTTPConnection(ROUTER)))
            login = base64.b64encode(f"ci:{token}".encode()).decode()
            client.request("GET", f"/{name}.git/info/refs?service=git-upload-pack",
                           headers={"Authorization": f"Basic {login}"})
        yield


def fresh_after_an_outage() -> None:
    forge = Forge()
    old = forge.create("acme/app", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge, *FRESH)
        token = own_token()
        same([tip("acme/app", token), tip("acme/app", "ann")], [old] * 2)
        forge.mode = "down"
        failures = lambda: count("attempt_history WHERE repair = 'pull' AND outcome = 'failed'")
        wait_until("the backoff has grown", lambda: advertise("acme/app", token) and failures() >= 5)
        assert "the last pull failed" in advertise("acme/app", token)[1]["trued-warning"]
        forge.mode = "up"
        pushed = forge.commit("acme/app")
        same(tip("acme/app", "ann"), pushed)
        wait_until("the pause has ended", lambda: count("mirrors WHERE retry_at > (SELECT now FROM clock)") == 0)
        same(tip("acme/app", token), pushed)


def forge_begins_and_ends_a_hang() -> None:
    forge = Forge()
    old = forge.create("acme/app", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer, authorizer_grace="1h"):
        mirror_acme(forge, *FRESH)
        same(tip("acme/app", "ann"), old)
        forge.answers.clear()
        same([tip("acme/app", "ann"), forge.relays()], [old, 0])
        pushed = forge.commit("acme/app")
        forge.answers.set()
        same(tip("acme/app", "ann"), pushed)


def grace_outlasts_the_router() -> None:
    forge = Forge()
    old = forge.create("acme/app", [STORED, LONG, "ann", "bob", "cat"])
    forge.create("acme/reborn", [STORED, "ann"])
    fleet = lambda: Fleet(authorizer=forge.authorizer, authorizer_cache="0s", authorizer_grace="1h")
    status = lambda token, name="app": advertise(f"acme/{name}", token)[0]
    with fleet():
        mirror_acme(forge, *FRESH)
        same([status(token) for token in [LONG, "ann", "bob"]] + [status("ann", "reborn")], [200] * 4)
        forge.readers["acme/app"].remove("bob")
        forge.create("acme/reborn", [STORED, "eve"])
        same([status("bob"), status("eve", "reborn")], [404, 200])
        forge.limited_tokens.add("ann")
        same(status("ann"), 503, "a limit for one token is no outage")

    other_user = "Basic " + base64.b64encode(b"eve:ann").decode()
    with fleet():
        for forge.mode in ["down", "limited"]:
            same([tip("acme/app", token) for token in [LONG, "ann"]], [old] * 2)
            same(advertise("acme/app", header=f"Bearer {LONG}")[0], 200)
            same(advertise("acme/app", header=other_user)[0], 503)
            same([status("bob"), status("cat"), status("eve", "reborn"), status("ann", "reborn")], [503] * 4)

        # No pull precedes the forge's Retry-After.
        wait_until("a pull was limited", lambda: status(LONG) and "asked to wait" in notes())
        forge.mode = "up"
        pulls = forge.pulls()
        pushed = forge.commit("acme/app")
        trued("mirror", "sync", "acme/app")
        same((tip("acme/app", LONG), forge.pulls()), (pushed, pulls))


def nobody_gets_trued_banned() -> None:
    forge = Forge()
    forge.ban_after = 30
    names = [f"acme/{number}" for number in range(8)]
    tips = [forge.create(name, [STORED, "ann", "expires"]) for name in names]
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge)
        for token in ["ann", "expires"]:
            same(in_parallel(lambda name: tip(name, token), names), tips)
        wrong = [f"wrong-{number}" for number in range(80)]
        forge.deleted_tokens.update(wrong)
        with trying(names[0], wrong):
            wait_until("the first ones have failed", lambda: forge.failed_logins >= 5)
            forge.deleted_tokens.add("expires")
            for _ in range(5):
                assert all(advertise(name, "expires")[0] != 200 for name in names)
            same([tip(name, "ann") for name in names], tips)
        assert forge.failed_logins < 20, forge.failed_logins

        # Nor does a stored token that has expired, however many pulls are wanted.
        forge.deleted_tokens.add(STORED)
        wait_until("pulls pause", lambda: [trued("mirror", "sync", name) for name in names]
                   and count("mirror_status WHERE error LIKE '%keeps rejecting%'") == len(names))
        assert forge.failed_logins < 30, forge.failed_logins


def new_token_waits_for_its_turn() -> None:
    forge = Forge()
    head = forge.create("acme/app", [STORED, "ann", "bob"])
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge)
        wrong = [f"wrong-{number}" for number in range(5)]
        forge.deleted_tokens.update(wrong)
        same({advertise("acme/app", token)[0] for token in wrong}, {404})
        same(complaints("readers-reach-mirrors", "reason"), [])
        same(in_parallel(lambda token: tip("acme/app", token), ["ann", "bob"]), [head] * 2)
        [reason] = complaints("readers-reach-mirrors", "reason")
        assert "127.0.0.1" in reason, reason
        same(count("forge_refusals WHERE kind = 'login'"), 5, "an accepted login is no failure")


def many_readers_expire_at_once() -> None:
    forge = Forge()
    tokens = [f"job-{number}" for number in range(60)]
    head = forge.create("acme/app", [STORED, *tokens])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge)
        same(in_parallel(lambda token: tip("acme/app", token), tokens), [head] * 60)
        forge.deleted_tokens.update(tokens)
        forge.latency = 3
        with trying("acme/app", tokens):
            wait_until("the first ones have failed", lambda: forge.failed_logins >= 10)
            # The bound is on what does not happen.
            time.sleep(7)
        assert forge.failed_logins < 30, forge.failed_logins


def many_mirrors_share_an_expired_token() -> None:
    forge = Forge()
    names = [f"app-{number}" for number in range(36)]
    with Fleet():
        for name in names:
            forge.create(name, [STORED])
            trued("mirror", "add", name, f"{forge.url}/{name}.git", "--source-token-file", "token")
        forge.deleted_tokens.add(STORED)
        for name in names:
            trued("mirror", "sync", name, check=False)
            wait_until("its pull has failed",
                       lambda: count(f"mirror_status WHERE repository = '{name}' AND error IS NOT NULL"))
        assert forge.failed_logins < 22, forge.failed_logins


def tokens_expire_before_their_relays() -> None:
    forge = Forge()
    tokens = [f"job-{number}" for number in range(40)]
    forge.create("acme/app", tokens)
    with Fleet(authorizer=forge.authorizer, authorizer_cache="5m"):
        mirror_acme(forge)
        same(set(in_parallel(lambda token: advertise("acme/app", token)[0], tokens)), {200})
        forge.deleted_tokens.update(tokens)
        forge.latency = 0.5
        with trying("acme/app", tokens):
            wait_until("the first ones have failed", lambda: forge.failed_logins >= 10)
            # The bound is on what does not happen.
            time.sleep(7)
        assert forge.failed_logins < 30, forge.failed_logins


def forge_rejects_after_the_timeout() -> None:
    forge = Forge()
    tokens = [f"job-{number}" for number in range(60)]
    head = forge.create("acme/app", [STORED, *tokens])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s", authorizer_grace="1h"):
        mirror_acme(forge)
        same(in_parallel(lambda token: tip("acme/app", token), tokens), [head] * 60)
        forge.deleted_tokens.update(tokens)
        forge.latency = 6
        with concurrent.futures.ThreadPoolExecutor(60) as pool:
            same(set(pool.map(lambda token: advertise("acme/app", token)[0], tokens)), {200})
        time.sleep(2)
        assert forge.failed_logins < 30, forge.failed_logins


def hang_with_every_login(forge: Forge, tokens: list[str]) -> None:
    """Has the forge swallow as many logins as may be in flight. Later requests get an answer."""
    assert all(in_parallel(lambda token: tip("acme/app", token), tokens))
    forge.answers.clear()
    with trying("acme/app", tokens):
        overdue = "forge_refusals WHERE kind = 'known-trial' AND refused_at + 6000 < (SELECT now FROM clock)"
        wait_until("all logins are overdue", lambda: count(overdue) == len(tokens))
    forge.answers = threading.Event()
    forge.answers.set()


def forge_returns_without_answering() -> None:
    forge = Forge()
    tokens = [f"job-{number}" for number in range(22)]
    head = forge.create("acme/app", [STORED, "new", *tokens])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge)
        hang_with_every_login(forge, tokens)
        same(in_parallel(lambda token: advertise("acme/app", token)[0], ["job-0", "new"]), [200] * 2)
        same(tip("acme/app", "new"), head)


def grace_covers_only_some_reads_of_a_token() -> None:
    forge = Forge()
    tokens = [f"job-{number}" for number in range(22)]
    forge.create("acme/app", [STORED, *tokens])
    forge.create("acme/other", [STORED, *tokens])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s", authorizer_grace="1h"):
        mirror_acme(forge)
        assert tip("acme/other", "job-1")
        hang_with_every_login(forge, tokens)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            without_grace = pool.submit(advertise, "acme/other", "job-0")
            same([advertise("acme/app", "job-0")[0] for _ in range(5)], [200] * 5)
            assert without_grace.running(), "grace waited for the read that has none"
            same(without_grace.result()[0], 200)


def clients_leave_before_their_logins_fail() -> None:
    forge = Forge()
    forge.create("acme/app", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge)
        assert tip("acme/app", "ann")
        forge.latency = 0.3
        for token in (f"wrong-{number}" for number in range(40)):
            forge.deleted_tokens.add(token)
            with trying("acme/app", [token]):
                time.sleep(0.1)
        assert 5 <= forge.failed_logins < 15, forge.failed_logins


def lasting_relays_are_reported() -> None:
    forge = Forge()
    head = forge.create("acme/private", ["ann"])
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge)
        same((tip("acme/private", "ann"), advertise("acme/absent", "ann")[0]), (head, 404))
        same(complaints("readers-reach-mirrors", "subject"), [])
        trued("policy", "set", "goals.readers-reach-mirrors.param.lasting=1s", "--yes", "--reason", "a test")
        wait_until("the name is reported", lambda: tip("acme/private", "ann")
                   and complaints("readers-reach-mirrors", "subject") == ["key:acme/private"])
        same(shown("status", check=False)["health"]["level"], "HEALTH_WARN")
        forge.readers["acme/private"].add(STORED)
        wait_until("the mirror ends the finding", lambda: tip("acme/private", "ann")
                   and complaints("readers-reach-mirrors", "subject") == [])


def relays_what_the_mirror_lacks() -> None:
    forge = Forge()
    forge.create("acme/app", [STORED, "ann"])
    forge.git("acme/app", "config", "uploadpack.allowAnySHA1InWant", "true")
    amended_away = forge.commit("acme/app")
    head = forge.commit("acme/app", "--amend", "-m", "amended")
    others = {name: forge.create(f"acme/{name}", [STORED, "ann"]) for name in ["a", "b", "c"]}
    others["private"] = forge.create("acme/private", ["ann"])
    git("init", "-q", "ci")
    with Fleet(authorizer=forge.authorizer, auto_create_per_hour="2"):
        mirror_acme(forge, *FRESH)
        token = own_token()
        clone = lambda number: git("clone", url("acme/app", "ann"), f"clone-{number}")
        in_parallel(clone, range(8))
        clone("later")
        same(forge.relays(), 0)

        # A fixed commit needs no pull.
        pulls = forge.pulls()
        for path in [f"commits/{head}", f"git/commits/{head}", f"contents?ref={head}", f"tarball/{head}"]:
            same(request(f"api/v3/repos/acme/app/{path}", token)[0], 200, path)
        same(forge.pulls(), pulls)

        assert git("-C", "ci", "fetch", url("acme/app", token), amended_away, check=False).returncode
        same(forge.relays(), 0)
        git("-C", "ci", "fetch", url("acme/app", "ann"), amended_away)

        # Beyond the quota, and where the stored token has no access.
        same({name: tip(f"acme/{name}", "ann") for name in others}, others)
        same(count("mirrors"), 2)
        same([tip(f"acme/{name}", token) for name in "abc"], [others[name] for name in "abc"])

        # Refs follow although the LFS objects cannot be copied.
        oid = hashlib.sha256(b"large").hexdigest()
        pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 5\n"
        (forge.root / "acme/app.git/large").write_text(pointer)
        forge.git("acme/app", "add", "large")
        forge.lfs_status = 403
        pushed = forge.commit("acme/app")
        same(tip("acme/app", token), pushed)
        batch = json.dumps({"operation": "download", "objects": [{"oid": oid, "size": 5}]})
        entry = lambda secret: json.loads(
            request("acme/app.git/info/lfs/objects/batch", secret, json.loads(batch))[2])["objects"][0]
        same(entry("ann")["actions"]["download"]["href"], f"{forge.url}/acme/app.git/lfs/{oid}")
        same(entry(token)["error"]["code"], 404)
        same({secret for secret, _ in forge.requests}, {None, STORED, "ann"})


def many_submodules() -> None:
    forge = Forge()
    names = [f"acme/{number}" for number in range(120)]
    tips = [forge.create(name, [STORED, "ann"]) for name in names]
    with Fleet(authorizer=forge.authorizer):
        mirror_acme(forge)
        for start in range(0, 120, 8):
            same(in_parallel(lambda name: tip(name, "ann"), names[start:start + 8]), tips[start:start + 8])


def names_follow_the_forge() -> None:
    forge = Forge()
    names = ["OpenThing", "openthing", "squashed", "old", "deleted", "hidden", "any"]
    tips = {name: forge.create(f"acme/{name}", [STORED, "ann"]) for name in names}
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge, *FRESH)
        token = own_token()
        same({name: tip(f"acme/{name}", "ann") for name in reversed(names)}, tips)
        same((tip("ACME/OpenThing", token), tip("acme/ANY", token)), (tips["OpenThing"], tips["any"]))
        same((count("mirrors"), forge.relays()), (7, 0))

        (forge.root / "acme/old.git").rename(forge.root / "acme/new.git")
        forge.readers["acme/new"] = forge.readers.pop("acme/old")
        forge.moved["acme/old"] = "acme/new"
        pushed = forge.commit("acme/new")
        same([tip("acme/old", "ann"), tip("acme/old", token), forge.relays()], [pushed, pushed, 0])

        del forge.readers["acme/deleted"]
        same((advertise("acme/deleted", "ann")[0], tip("acme/deleted", token)), (404, tips["deleted"]))
        same(count("mirror_status WHERE due_at > (SELECT now FROM clock) AND error IS NOT NULL"), 1)
        same(complaints(), [])

        forge.create("acme/squashed", [STORED, "ann"])
        assert_relayed("acme/squashed", "ann", forge, tips["squashed"])
        forge.readers["acme/hidden"].remove(STORED)
        same([tip("acme/hidden", "ann") for _ in range(2)], [tips["hidden"]] * 2)
        wait_until("an admin is needed", lambda: complaints() == ["acme/hidden", "acme/squashed"])

        forge.create("acme/folded", [STORED, "ann"])
        forge.ignores_case = True
        assert tip("acme/Folded", "ann") == tip("acme/FOLDED", token) != ""
        same(count("mirror_status WHERE lower(repository) = 'acme/folded' AND repository = 'acme/folded'"), 1)
        same(count("mirrors"), 8)


def prefix_moves_and_becomes_writable() -> None:
    forge, moved = Forge(), Forge()
    forge.create("acme/app", [STORED, "ann"])
    forge.create("acme/later", [STORED, "ann"])
    with Fleet(authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge, *FRESH)
        git("clone", url("acme/app", "ann"), "app")

        # A push is refused with the command that sends it to the forge.
        git("-C", "app", "remote", "set-url", "origin", f"{forge.url}/acme/app.git")
        git("-C", "app", "config", f"url.{url('acme/app', 'ann')}.insteadOf", f"{forge.url}/acme/app.git")
        refusal = git("-C", "app", "push", check=False).stderr
        run("sh", "-ec", refusal.partition("by running: ")[2].splitlines()[0], cwd="app")
        remotes = git("-C", "app", "remote", "-v").stdout.split()
        same((remotes[1], remotes[4]), (url("acme/app", "ann"), f"{forge.url}/acme/app.git"))

        (forge.root / "acme").rename(forge.root / "inc")
        forge.readers = {"inc/app": {STORED, "ann"}}
        trued("mirror", "set", "acme/*", "--upstream", f"{forge.url}/inc")
        same(tip("acme/app", "ann"), forge.git("inc/app", "rev-parse", "HEAD"))

        move = ["mirror", "set", "acme/*", "--upstream", f"{moved.url}/inc"]
        assert "give them again" in trued(*move, check=False).stderr and not moved.requests
        moved.readers = dict.fromkeys(["inc/app", "inc/later"], {STORED, "bob"})
        trued(*move, "--source-token-file", "token")
        pushed = forge.commit("inc/app")
        same((tip("acme/app", "bob"), advertise("acme/app", "ann")[0]), (pushed, 404))
        assert tip("acme/later", "bob") and forge.relays() + moved.relays() == 0

        moved.mode = "down"
        token = own_token("--write", "acme/*")
        asked = trued("mirror", "remove", "acme/*", "--writable", check=False)
        assert asked.returncode and "2 mirrors" in asked.stderr and "acme/app (1)" in asked.stderr, asked
        trued("mirror", "remove", "acme/*", "--writable", "--yes")
        git("-C", "app", "push", url("acme/app", token), "main:refs/heads/new")
        same((count("mirrors"), tip("acme/app", token), advertise("acme/app", "bob")[0]), (0, pushed, 404))


def webhooks() -> None:
    forge = Forge()
    forge.create("acme/app", [STORED])
    forge.create("site")
    with Fleet():
        mirror_acme(forge, "--yes")
        trued("mirror", "add", "site", f"{forge.url}/site.git")
        viewer = trued("token", "create", "forge", "--role", "viewer").stdout.strip()
        github = json.dumps({"repository": {"full_name": "Acme/App"}, "commits": "x" * 3_000_000})
        gitlab = json.dumps({"project": {"path_with_namespace": "acme/app"}, "repository": {"name": "app"}})
        form = {"Content-Type": "application/x-www-form-urlencoded"}

        def deliver(name, secret, body, header, extra=None):
            signature = hmac.new(secret.encode(), body.encode(), "sha256").hexdigest()
            value = {"X-Hub-Signature-256": f"sha256={signature}", "X-Gitea-Signature": signature,
                     "X-Gitlab-Token": secret, "Authorization": f"Bearer {secret}"}[header]
            headers = {"Content-Type": "application/json", header: value, **(extra or {})}
            address = f"http://{API}/api/v1/mirrors/{urllib.parse.quote(name, safe='*')}/sync"
            return send(address, body.encode(), headers)[0]

        secrets = {name: shown("mirror", "show", name)["webhook_secret"] for name in ["acme/*", "site"]}
        for hook, name, other in [("acme/*", "acme/app", "site"), ("site", "site", "acme/*")]:
            for delivery in [(github, "X-Hub-Signature-256"), (github, "X-Gitea-Signature"),
                             (urllib.parse.urlencode({"payload": github}), "X-Hub-Signature-256", form),
                             (gitlab, "X-Gitlab-Token"), (github, "Authorization")]:
                old = tip(name)
                pushed = forge.commit(name)
                # A wrong token is refused before the body is read, which a large one would notice.
                refused = (gitlab, "Authorization") if delivery[1] == "Authorization" else delivery
                same((deliver(hook, secrets[other], *refused), tip(name)), (401, old))
                secret = viewer if delivery[1] == "Authorization" else secrets[hook]
                same((deliver(hook, secret, *delivery), tip(name)), (200, pushed), delivery[1])
        for body in ['{"zen": "a ping"}', '{"repository": {"full_name": "acme/unread"}}']:
            same(deliver("acme/*", secrets["acme/*"], body, "X-Hub-Signature-256"), 200)
        same(count("mirrors"), 2)
