"""Input is obeyed or refused, never ignored."""

import re

from harness import Client, create, same

# These describe the lists as they are.
OBEYED = {"type=all", "sort=oldest", "visibility=all"}
OBEYED_MEDIA = {"raw", "object", "sha", "diff"}
# These change nothing in Git, whatever their value.
HARMLESS = {"homepage"}
# For a new repository, these are GitHub's defaults.
DEFAULTS = {"has_downloads", "has_issues", "has_projects", "has_wiki"}


def resolve(document, item):
    if "$ref" not in item:
        return item
    *_, kind, name = item["$ref"].split("/")
    return document["components"][kind][name]


def declared_fields(document, operation):
    if "requestBody" not in operation:
        return {}
    schema = operation["requestBody"]["content"]["application/json"]["schema"]
    return resolve(document, schema)["properties"]


def declared_query(document, operation):
    parameters = [resolve(document, item) for item in operation.get("parameters", [])]
    return {item["name"]: item["schema"] for item in parameters if item["in"] != "path"}


def operations(document, repository):
    """Returns the operations by their method and a path that reaches them."""
    found = {}
    for path, methods in document["paths"].items():
        path = re.sub("{(owner|org)}", "acme", path.removeprefix("/api/v3"))
        path = re.sub("{[^}]*}", "main", path.replace("{repo}", repository))
        found.update({(method.upper(), path): item for method, item in methods.items()})
    return found


def refused(reason, *request, **options):
    response = Client().send(*request, **options).expect(422)
    assert reason in response.json()["message"], (request, response.body)


def no_write_ignores_input():
    api = create("strict")
    for method, path in operations(Client().get("/openapi.json"), "strict"):
        if method != "GET":
            refused("validate_only", method, path, {"validate_only": True})
            refused("dry_run", method, f"{path}?dry_run=1", {})
            refused("if-match", method, path, {}, headers={"If-Match": '"1"'})
    api.send("GET", "/branches?protected=yes").expect(422)


def full_branch_names():
    Client().send("POST", "/orgs/acme/repos", {"name": "first-file"}).expect(201)
    api = Client("/repos/acme/first-file")
    for branch, status in [("refs/tags/v1", 422), ("HEAD", 422), ("heads/main", 422),
                           ("refs/heads/main", 201)]:
        body = {"message": "m", "content": "", "branch": branch}
        api.send("PUT", "/contents/file", body).expect(status)
    same(list(api.refs()), ["refs/heads/main"])
    api.send("POST", "/merges", {"base": "refs/heads/main", "head": "main"}).expect(204)
    for fields, status, reason in [
        ({"base": "absent"}, 404, "Base does not exist"),
        ({"head": "absent"}, 404, "Head does not exist"),
        ({"merge_method": "rebase"}, 422, "`merge_method`: unsupported value `rebase`"),
        ({"dry_run": "yes"}, 422, "`dry_run`"),
    ]:
        response = api.send("POST", "/merges", {"base": "main", "head": "main", **fields})
        message = response.expect(status).json()["message"]
        assert reason in message and " at line " not in message, message


def githubs_inputs_are_declared_or_refused():
    # The other steps need no third-party module.
    from strict_client import GitHubSchema

    create("inputs")
    document = Client().get("/openapi.json")
    github = GitHubSchema().document
    ours = operations(document, "inputs")
    shared = {key: item for key, item in operations(github, "inputs").items() if key in ours}
    assert len(shared) >= 25, list(shared)
    for (method, path), theirs in shared.items():
        own = ours[method, path]
        query = declared_query(github, theirs)
        for name in query.keys() - declared_query(document, own):
            for pair in [f"{name}={value}" for value in query[name].get("enum", [1])]:
                if pair in OBEYED:
                    Client().get(f"{path}?{pair}")
                else:
                    refused(name, method, f"{path}?{pair}")
        fields = declared_fields(github, theirs).keys() - declared_fields(document, own)
        for name in fields - HARMLESS - (DEFAULTS if method == "POST" else set()):
            refused(f"support the field `{name}`", method, path, {name: True})
        for media in set(re.findall(r"vnd\.github\.(\w+)", theirs["description"])) - OBEYED_MEDIA:
            refused(media, method, path, headers={"Accept": f"application/vnd.github.{media}"})
