"""Sends requests with unmodified githubkit, and checks each response against GitHub's schema."""

import collections
import json
import os
import pathlib
import re

import githubkit
import jsonschema_rs
import pydantic

from harness import TIMEOUT, Client, quote
from libraries import BASE_URL

# A route is written as in the reference: `/…` stands for this.
REPOSITORY = "/repos/{owner}/{repo}"
PARAMETER = re.compile(r"\{(\w+)\}")

# The only routes that are not validated.
OWN_ROUTES = {"GET /openapi.json", "GET /…/grep", "POST /…/commits", "POST /…/undelete",
              "POST /…/purge-unreachable"}
# GitHub's routes never return these.
OWN_STATUSES = {("POST /…/merges", 200)}
# GitHub serves these, but describes only the routes whose responses they share.
UNDESCRIBED_ROUTES = {
    "GET /…/contents": ["GET /…/contents/{path}"],
    "GET /…/git/matching-refs": ["GET /…/git/matching-refs/{ref}"],
    "GET /…/git/refs": ["GET /…/git/matching-refs/{ref}"],
    "GET /…/git/refs/{ref}": ["GET /…/git/ref/{ref}", "GET /…/git/matching-refs/{ref}"],
    "GET /…/tarball": ["GET /…/tarball/{ref}"],
    "GET /…/zipball": ["GET /…/zipball/{ref}"],
}
# githubkit names each method after GitHub's ID of the operation. Octokit changes this ID.
ORIGINAL_IDS = {"repos/compare-commits-with-basehead": "repos/compare-commits"}
# Git allows `../lib` and `git@host:lib`, and a client needs the URL as it is.
TOLERATED = re.compile(r'\$\.submodule_git_url: ".+" is not a "uri"')


def operations(document):
    """Returns the operations of an OpenAPI document by route."""
    found = {}
    for path, methods in document["paths"].items():
        path = path.removeprefix("/api/v3").replace(REPOSITORY, "/…").replace("{org}", "{owner}")
        for method, operation in methods.items():
            found[f"{method.upper()} {path or '/'}"] = operation
    return found


def explain(errors):
    """Returns the places and reasons of errors. Of failed alternatives, it takes the closest."""
    reasons = []
    for error in errors:
        alternatives = [explain(branch) for branch in getattr(error.kind, "context", [])]
        if alternatives and all(alternatives):
            reasons += min(alternatives, key=distance)
        else:
            place = "".join(f".{part}" for part in error.instance_path if isinstance(part, str))
            reasons.append(f"${place}: {error.message[-160:]}")
    return reasons


def distance(reasons):
    is_other_type = any(re.match(r"\$\.type:|\$: .* is not of type", item) for item in reasons)
    return is_other_type, len(reasons)


class GitHubSchema:
    """GitHub's description of its API, as `script/test --all` installs it."""

    def __init__(self):
        file = "node_modules/@octokit/openapi/generated/api.github.com.json"
        path = pathlib.Path(os.environ["TRUED_TEST_NODE_PREFIX"], file)
        self.document = json.loads(path.read_bytes())
        self.operations = operations(self.document)

    def expand(self, node):
        """Resolves references, and translates OpenAPI 3.0's `nullable` to JSON Schema."""
        if isinstance(node, list):
            return [self.expand(item) for item in node]
        if not isinstance(node, dict):
            return node
        if "$ref" in node:
            kind, name = node["$ref"].split("/")[2:]
            return self.expand(self.document["components"][kind][name])
        node = {key: self.expand(value) for key, value in node.items() if key != "examples"}
        return {"if": {"type": "null"}, "else": node} if node.get("nullable") is True else node

    def violations(self, route, response, media_type):
        status = response.status_code
        described = self.expand(self.operations[route]["responses"].get(str(status)))
        if described is None and status < 400:
            return ["GitHub does not have this status"]
        content = (described or {}).get("content")
        if content:
            schema = content[media_type]["schema"]
        elif status >= 400:
            # GitHub describes only some of each route's errors.
            schema = self.expand({"$ref": "#/components/schemas/basic-error"})
        else:
            return ["GitHub sends no body"] if response.content else []
        if status >= 400 and "oneOf" in schema:
            # These alternatives require no field, so GitHub's own errors match all of them.
            schema = {"anyOf": schema["oneOf"]}
        if not response.headers.get("content-type", "").startswith("application/json"):
            return ["the body is not JSON"]
        validator = jsonschema_rs.Draft7Validator(schema, validate_formats=True)
        reasons = explain(validator.iter_errors(response.json()))
        return [reason for reason in reasons if not TOLERATED.fullmatch(reason)]


class StrictClient:
    """Collects all violations, and the statuses that each route has returned."""

    def __init__(self):
        self.schema = GitHubSchema()
        self.returned = set()
        self.violations = collections.defaultdict(dict)

    @staticmethod
    def connect(secret, **options):
        return githubkit.GitHub(secret, base_url=BASE_URL, timeout=TIMEOUT, **options)

    def call(self, status, route, *, github, accept=None, **arguments):
        """Arguments are parameters of the path or the query, and `data` for the body."""
        if accept:
            arguments["headers"] = {"Accept": accept}
        try:
            result = self.send(github, route, arguments)
        except githubkit.exception.RequestFailed as error:
            result = error.response
        responses = [*result.raw_response.history, result.raw_response]
        self.returned |= {(route, str(response.status_code)) for response in responses}
        response = responses[0]
        reasons = []
        if response.status_code != status:
            reasons.append(f"expected {status}, got {response.status_code} {response.text:.200}")
        elif route not in OWN_ROUTES and (route, status) not in OWN_STATUSES:
            reasons += min((self.schema.violations(other, response, accept or "application/json")
                            for other in UNDESCRIBED_ROUTES.get(route, [route])), key=distance)
            # githubkit has models only for the default media type.
            if response.content and not accept:
                reasons += self.parse(result)
        for reason in reasons:
            self.violations[f"{route} {status}"].setdefault(reason, response.url.raw_path.decode())
        return result

    def send(self, github, route, arguments):
        method, template = route.replace("/…", REPOSITORY).split()
        in_path = {name: quote(arguments.pop(name)) for name in PARAMETER.findall(template)}
        if route in OWN_ROUTES or route in UNDESCRIBED_ROUTES:
            body = arguments.pop("data", None)
            return github.request(method, template.format(**in_path), params=arguments, json=body)
        identifier = self.schema.operations[route]["operationId"]
        group, name = ORIGINAL_IDS.get(identifier, identifier).replace("-", "_").split("/")
        return getattr(getattr(github.rest, group), name)(*in_path.values(), **arguments)

    @staticmethod
    def parse(result):
        try:
            result.parsed_data
        except pydantic.ValidationError as error:
            fields = {".".join(map(str, item["loc"][-2:])) for item in error.errors()}
            return [f"githubkit rejects {', '.join(sorted(fields)):.400}"]
        return []

    def gaps(self):
        """Compares the calls with the routes and statuses that the router says it has."""
        served = operations(Client().get("/openapi.json"))
        exempt = OWN_ROUTES | UNDESCRIBED_ROUTES.keys()
        for route in sorted(exempt & self.schema.operations.keys()):
            yield f"{route}: GitHub describes it, so remove its exemption"
        for route in sorted((exempt | {route for route, _ in self.returned}) - served.keys()):
            yield f"{route}: openapi.json does not list it"
        for route, operation in served.items():
            if route not in exempt and route not in self.schema.operations:
                yield f"{route}: use GitHub's path and parameter names, or add it to OWN_ROUTES"
            for status in operation["responses"]:
                if status != "default" and (route, status) not in self.returned:
                    yield f"{route}: no call in conformance.py returned {status}"

    def finish(self):
        lines = []
        for heading, reasons in self.violations.items():
            lines += [heading, *(f"  {reason} ({example})" for reason, example in reasons.items())]
        lines += self.gaps()
        assert not lines, "\n" + "\n".join(lines)
