"""A forge: `git http-backend` behind tokens, with LFS downloads and faults."""

import base64
import http.server
import json
import os
import pathlib
import shutil
import subprocess
import threading
import time

from fleet import git

STORED = "stored-token"


class Forge(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, directory="forge"):
        super().__init__(("127.0.0.1", 0), Handler)
        self.root = pathlib.Path(directory).absolute()
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.authorizer = self.url + "/{repository}.git/info/refs?service=git-upload-pack"
        # The tokens that may read each repository. None stands for anonymous clients.
        self.readers = {}
        self.deleted_tokens = set()
        # The new name of each repository that was transferred.
        self.moved = {}
        # `up`, `down`, `limited` or `login`.
        self.mode = "up"
        self.limited_tokens = set()
        self.lfs_status = 200
        self.ignores_case = False
        self.failed_logins = 0
        self.latency = 0
        # After this many, it refuses everyone.
        self.ban_after = float("inf")
        # Requests hang while this is clear.
        self.answers = threading.Event()
        self.answers.set()
        self.requests = []
        pathlib.Path("token").write_text(STORED)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """Clients leave a forge that hangs."""

    def create(self, name, readers=(None, STORED), is_empty=False, options=()):
        """Replaces any repository of that name."""
        shutil.rmtree(self.root / f"{name}.git", ignore_errors=True)
        git("init", "-q", "-b", "main", *options, self.root / f"{name}.git")
        self.readers[name] = set(readers)
        return None if is_empty else self.commit(name)

    def git(self, name, *arguments):
        return git("-C", self.root / f"{name}.git", *arguments).stdout.strip()

    def commit(self, name, *options):
        self.git(name, "commit", "-q", "--allow-empty", "-m", str(time.time()), *options)
        return self.git(name, "rev-parse", "HEAD")

    def relays(self):
        """Only a relay sends a client's credentials with anything but a check of access."""
        return sum(token != STORED and "info/refs" not in path for token, path in self.requests)

    def pulls(self):
        """A pull that finds no change requests two advertisements: one to resolve redirects."""
        return sum(token == STORED and "info/refs" in path for token, path in self.requests) / 2


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, status, body=b"", headers=()):
        self.send_response(status)
        for header in [*headers, ("Content-Length", len(body))]:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()

    def do_GET(self):
        forge = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        scheme, _, token = self.headers.get("Authorization", "").partition(" ")
        if scheme != "Bearer":
            token = base64.b64decode(token).decode().partition(":")[2] or None
        forge.requests.append((token, self.path))
        forge.answers.wait()
        time.sleep(forge.latency)
        path, _, query = self.path.partition("?")
        path = path.lower() if forge.ignores_case else path
        name, _, rest = path[1:].partition(".git/")
        if forge.failed_logins >= forge.ban_after:
            return self.reply(403)
        if forge.mode == "limited" or token in forge.limited_tokens:
            return self.reply(429, headers=[("Retry-After", "3600")])
        if forge.mode == "down":
            return self.reply(502)
        if forge.mode == "login":
            return self.reply(200, b"<form>", [("Content-Type", "text/html")])
        if name in forge.moved:
            return self.reply(301, headers=[("Location", self.path.replace(name, forge.moved[name]))])
        if token in forge.deleted_tokens:
            forge.failed_logins += 1
            return self.reply(401)
        if token not in forge.readers.get(name, ()):
            return self.reply(404 if token else 401, headers=[("WWW-Authenticate", "Basic realm=x")])
        if rest == "info/lfs/objects/batch" and token == STORED and forge.lfs_status != 200:
            return self.reply(forge.lfs_status)
        if rest == "info/lfs/objects/batch":
            link = {"header": {"Authorization": self.headers.get("Authorization", "")}}
            objects = [{**item, "actions": {"download": {"href": f"{forge.url}/{name}.git/lfs/{item['oid']}", **link}}}
                       for item in json.loads(body)["objects"]]
            return self.reply(200, json.dumps({"objects": objects}).encode(),
                              [("Content-Type", "application/vnd.git-lfs+json")])
        if rest.startswith("lfs/"):
            return self.reply(200, (forge.root / rest[4:]).read_bytes())
        output = subprocess.run(["git", "http-backend"], input=body, capture_output=True, env={
            "PATH": os.environ["PATH"], "GIT_PROJECT_ROOT": str(forge.root), "GIT_HTTP_EXPORT_ALL": "1",
            "PATH_INFO": path, "QUERY_STRING": query, "REQUEST_METHOD": self.command,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
        }).stdout
        head, _, content = output.partition(b"\r\n\r\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.reply(int(headers.pop("Status", "200")[:3]), content, headers.items())
