"""What the steps share: requests, git and trued commands. Needs only the standard library.

fixture.rs sets these variables:
  ROUTERS                 HOST:PORT of each router
  SSH_ADDRESS             HOST:PORT of one router's SSH listener
  TOKENS                  signed tokens by role, as JSON
  PROGRAM, OPERATOR_API   the trued binary, and the controller's URL
  FLEET                   the fleet's directory
  ROUTER_PIDS, AGENT_PIDS the routers, and the agents of fs-1, fs-2 and fs-3
"""

import base64
import http.client
import json
import os
import re
import subprocess
import time
import urllib.parse

ROUTERS = os.environ["ROUTERS"].split()
TOKENS = json.loads(os.environ["TOKENS"])
RAW = "application/vnd.github.raw+json"
DIFF = {"Accept": "application/vnd.github.diff"}
TIMEOUT = 180


def same(actual, expected, what=""):
    assert actual == expected, f"{what}\n  actual: {actual!r:.2000}\nexpected: {expected!r:.2000}"


def wait_until(what, check):
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return result


def quote(text):
    return urllib.parse.quote(text, safe="/")


def encode(content):
    return base64.b64encode(content).decode()


class Response:
    def __init__(self, request, raw):
        self.request = request
        self.status = raw.status
        self.headers = {name.lower(): value for name, value in raw.getheaders()}
        self.body = raw.read()

    def expect(self, *statuses):
        assert self.status in statuses, f"{self.request}: {self.status} {self.body[:2000]}"
        return self

    def json(self):
        return json.loads(self.body)


class Client:
    """Sends requests below `base`, without normalizing paths or following redirects."""

    def __init__(self, base="", role="admin", router=0):
        self.base = base
        self.role = role
        self.router = router

    def using(self, role=None, router=None):
        return Client(self.base, role or self.role, self.router if router is None else router)

    def open(self, method, path, body=None, headers=None):
        address = ROUTERS[self.router]
        if "://" in path:
            assert path.startswith(f"http://{address}/api/v3/"), path
            target = path[len(f"http://{address}"):]
        else:
            target = f"/api/v3{self.base}{path}"
        headers = dict(headers or {})
        if self.role in TOKENS:
            headers["Authorization"] = f"Bearer {TOKENS[self.role]}"
        if body is not None:
            headers["Content-Type"] = "application/json"
            body = body if isinstance(body, bytes) else json.dumps(body).encode()
        connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
        connection.request(method, target, body, headers)
        return connection.getresponse()

    def send(self, method, path, body=None, headers=None):
        return Response(f"{method} {self.base}{path}", self.open(method, path, body, headers))

    def get(self, path):
        return self.send("GET", path).expect(200).json()

    def raw(self, path):
        return self.send("GET", path, headers={"Accept": RAW}).expect(200).body

    def pages(self, path, field=None):
        """Returns the items of all pages."""
        items = []
        while path:
            response = self.send("GET", path).expect(200)
            items += response.json()[field] if field else response.json()
            link = re.search(r'<([^>]*)>; rel="next"', response.headers.get("link", ""))
            path = link and link[1]
        return items

    def tip(self, branch="main"):
        return self.get(f"/git/ref/heads/{branch}")["object"]["sha"]

    def refs(self):
        return {ref["ref"]: ref["object"]["sha"] for ref in self.pages("/git/refs")}

    def branch(self, name, sha):
        return self.send("POST", "/git/refs", {"ref": f"refs/heads/{name}", "sha": sha})

    def commit(self, branch, files, **fields):
        files = [{"path": path, "content": content} for path, content in files.items()]
        body = {"branch": branch, "message": "edit", "files": files, **fields}
        return self.send("POST", "/commits", body)


def create(name):
    """Creates acme/NAME with one commit on main."""
    body = {"name": name, "auto_init": True}
    Client().send("POST", "/orgs/acme/repos", body).expect(201)
    return Client(f"/repos/acme/{name}")


def import_repository(name):
    """Imports the directory NAME as acme/NAME."""
    trued("repo", "import", "--name", f"acme/{name}", os.path.abspath(name))
    return Client(f"/repos/acme/{name}")


def clone_url(name, role):
    return f"http://token:{TOKENS[role]}@{ROUTERS[0]}/acme/{name}.git"


def run(*command, stdin=b"", check=True):
    result = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT * 3)
    assert not check or result.returncode == 0, result
    return result


def trued(*arguments, **options):
    command = [os.environ["PROGRAM"], "--url", os.environ["OPERATOR_API"], *arguments]
    return run(*command, **options).stdout


class Git:
    """Runs stock git in one directory."""

    SETTINGS = ["safe.directory=*", "user.name=Ann", "user.email=ann@example.org"]

    def __init__(self, directory):
        self.directory = directory

    @classmethod
    def init(cls, directory, *options):
        run("git", "init", "-q", "-b", "main", *options, directory)
        return cls(directory)

    def run(self, *arguments, **options):
        settings = [word for setting in self.SETTINGS for word in ("-c", setting)]
        return run("git", "-C", self.directory, *settings, *arguments, **options)

    def bytes(self, *arguments, **options):
        return self.run("--literal-pathspecs", *arguments, **options).stdout

    def __call__(self, *arguments, **options):
        return self.bytes(*arguments, **options).decode().strip()
