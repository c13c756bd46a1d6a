"""What a tenant's admin does without the operators' API."""

import pathlib
import random

from forks import fork
from harness import Client, create, encode, same, trued, wait_until
from no_clone import edit, refused

LIMIT = """\
-- summary: The owner stores at most 2 MiB.
-- kind:    storage-limit
-- breaker: none
SELECT owner FROM owner_usage WHERE owner = 'other' AND bytes > 2097152;
"""
STRICT_RULE = """\
-- summary: These repositories stay off one fileserver.
-- kind:    strict-placement
SELECT p.repository_id, p.fileserver_id
  FROM placements p
  JOIN fileserver_labels l ON l.fileserver_id = p.fileserver_id AND l.key = 'abroad'
 WHERE p.repository LIKE 'acme/eu-%';
"""


def apply_goal(name, text, *options):
    pathlib.Path(f"{name}.sql").write_text(text)
    trued("apply", f"{name}.sql", "--reason", "a test", *options)


def rename_and_undelete():
    api = create("old")
    tip = api.tip()
    create("taken")
    for role in ["writer", "limited_admin"]:
        api.using(role).send("PATCH", "", {"name": "new"}).expect(403)
    refused(api.send("PATCH", "", {"name": "taken"}), "already exists")
    refused(api.send("POST", "/transfer", {"new_owner": "other"}), "admin access to other/old", 403)
    api.send("PATCH", "", {"name": "new.git", "description": "lost"}).expect(422)
    for _ in range(2):
        renamed = api.send("PATCH", "", {"name": "new"}).expect(200).json()
        same((renamed["full_name"], renamed["description"]), ("acme/new", None))
    moved = Client("/repos/acme/new", "both").send("POST", "/transfer", {"new_owner": "fay"})
    api = Client(moved.expect(202).json()["url"].split("/api/v3")[1], "both")
    same((api.base, api.tip()), ("/repos/fay/new", tip))
    # The former name still leads to a repository that this admin cannot see.
    refused(Client("/repos/acme/taken").send("PATCH", "", {"name": "old"}), "already exists")

    api.send("DELETE", "").expect(204)
    api.using("admin").send("POST", "/undelete").expect(404)
    wait_until("it is restored", lambda: api.send("POST", "/undelete").expect(200, 409).status == 200)
    same(api.tip(), tip)
    refused(api.send("POST", "/undelete"), "already exists")
    api.send("DELETE", "").expect(204)
    Client(role="both").send("POST", "/orgs/fay/repos", {"name": "new"}).expect(201)
    api.send("DELETE", "").expect(204)
    refused(api.send("POST", "/undelete"), str(renamed["id"]), 409)
    chosen = {"id": renamed["id"]}
    wait_until("it is restored", lambda: api.send("POST", "/undelete", chosen).expect(200, 409).status == 200)
    same(api.tip(), tip)
    audit = trued("audit", "-o", "json").decode()
    assert "repo.rename" in audit and "repo.undelete" in audit, audit


def a_rename_leaves_no_rule():
    api = create("ruled-a")
    trued("branch-rule", "set", "ruled", "--repo", "acme/ruled-*", "--branch", "main", "--reason", "a test")
    refused(api.send("PATCH", "", {"name": "free"}), "branch rule ruled", 403)
    api.send("PATCH", "", {"name": "ruled-b"}).expect(200)

    trued("branch-rule", "set", "released", "--repo", "acme/released", "--branch", "main", "--user", "bot",
          "--reason", "a test")
    refused(create("mine").send("PATCH", "", {"name": "released"}), "rule released", 403)

    trued("fileserver", "label", "fs-3", "abroad=yes", "--reason", "a test")
    apply_goal("eu-stays", STRICT_RULE, "--confirm", "0")
    api = create("eu-a")
    refused(api.send("PATCH", "", {"name": "anywhere"}), "strict placement rule eu-stays", 403)
    api.send("PATCH", "", {"name": "eu-b"}).expect(200)


def lists_and_descriptions():
    tenant = Client(role="lister")
    names = lambda query: [item["full_name"] for item in tenant.pages(query)]
    for path, name in [("/user/repos", "b"), ("/orgs/team/repos", "a"), ("/user/repos", "c")]:
        body = {"name": name, "auto_init": True, "description": f"About {name} <é>"}
        same(tenant.send("POST", path, body).expect(201).json()["description"], body["description"])
    Client("/repos/lis/b", "lister").commit("main", {"a": "a"}).expect(201)
    same(names("/user/repos?per_page=2"), ["lis/b", "lis/c", "team/a"])
    same(names("/user/repos?per_page=2&sort=pushed"), ["lis/b", "lis/c", "team/a"])
    same(names("/user/repos?sort=created"), ["lis/c", "team/a", "lis/b"])
    same(names("/orgs/lis/repos?sort=pushed&direction=asc"), ["lis/c", "lis/b"])
    same(tenant.get("/user/repos")[2]["description"], "About a <é>")
    Client(role="nobody").send("GET", "/user/repos").expect(401)

    api = create("described")
    same(api.send("PATCH", "", {"description": "kept"}).expect(200).json()["description"], "kept")
    same(fork("described", "described-too").get("")["description"], "kept")
    refused(api.send("PATCH", "", {"description": "x" * 351}), "350 characters")
    api.send("PATCH", "", {"description": ""}).expect(200)
    same(api.get("")["description"], None)


def a_purge_spares_protected_history_and_is_limited():
    api = create("kept")
    start = api.tip()
    lost = api.commit("main", {"file": "protected"}).expect(201).json()["sha"]
    api.send("PATCH", "/git/refs/heads/main", {"sha": start, "force": True}).expect(200)
    trued("branch-rule", "set", "kept", "--repo", "acme/kept", "--branch", "main", "--reason", "a test")
    api.using("writer").send("POST", "/purge-unreachable").expect(403)
    refused(api.send("POST", "/purge-unreachable"), lost, 403)
    refused(api.send("POST", "/purge-unreachable", {"backups": True}), "`backups`")
    api.branch("rescued", lost).expect(201)
    api.send("POST", "/purge-unreachable").expect(202)
    api.send("DELETE", "/git/refs/heads/rescued").expect(204)
    refused(api.send("POST", "/purge-unreachable"), lost, 403)
    api.branch("rescued", lost).expect(201)

    for number in range(9):
        api.commit("main", {"file": str(number)}).expect(201)
        for _ in range(2):
            api.send("POST", "/purge-unreachable").expect(202)
    refused(create("kept-too").send("POST", "/purge-unreachable"), "10 purges", 429)


def a_tenant_gets_back_under_its_limit():
    tenant = Client(role="outsider")
    tenant.send("POST", "/orgs/other/repos", {"name": "full", "auto_init": True}).expect(201)
    api = Client("/repos/other/full", "outsider")
    start = api.tip()
    api.send("POST", "/forks", {"organization": "other", "name": "spare"}).expect(202)
    Client("/repos/other/spare", "outsider").commit("main", {"a": "a"}).expect(201)
    apply_goal("others-fit", LIMIT, "--confirm", "0")
    large = {"path": "large", "content": encode(random.Random(1).randbytes(3 << 20)), "encoding": "base64"}
    edit(api, large).expect(201)
    api.branch("copy", api.tip()).expect(201, 403)

    def is_limited():
        trued("goal", "evaluate", "others-fit", check=False)
        return api.commit("main", {"small": "small"}).expect(201, 403).status == 403

    wait_until("the limit applies", is_limited)
    for response in [
        api.send("POST", "/git/refs", {"ref": "refs/heads/more", "source": "other:spare:main"}),
        api.send("POST", "/merges", {"base": "main", "head": "other:spare:main"}),
        edit(api, {"path": "a", "content": "a"}, branch="more", start_point=start),
    ]:
        refused(response, "storage limit", 403)
    api.send("DELETE", "/git/refs/heads/copy").expect(204, 422)
    api.send("PATCH", "/git/refs/heads/main", {"sha": start, "force": True}).expect(200)
    api.send("POST", "/purge-unreachable").expect(202)
    wait_until("the limit is lifted", lambda: not is_limited())
