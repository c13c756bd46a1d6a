"""A local fleet, and the clients of its router. forge.rs sets PROGRAM and four free PORTS."""

import base64
import json
import os
import pathlib
import signal
import subprocess
import time
import urllib.error
import urllib.request

API, ROUTER, SSH, SPARE = (f"127.0.0.1:{port}" for port in os.environ["PORTS"].split())
TIMEOUT = 120


def same(actual, expected, what=""):
    assert actual == expected, f"{what}\n  actual: {actual!r:.2000}\nexpected: {expected!r:.2000}"


def wait_until(what, check):
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return result


def run(*command, check=True, **options):
    options.setdefault("stdin", subprocess.DEVNULL)
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, **options)
    assert not check or result.returncode == 0, result
    return result


def git(*arguments, **options):
    identity = ["-c", "user.name=Ann", "-c", "user.email=ann@example.org"]
    return run("git", *identity, *arguments, **options)


def trued(*arguments, **options):
    return run(os.environ["PROGRAM"], "--url", f"http://{API}", *arguments, **options)


def shown(*arguments, **options):
    return json.loads(trued(*arguments, "-o", "json", **options).stdout)


def count(table):
    return shown("sql", f"SELECT count(*) FROM {table}")["rows"][0][0]


def url(name, token=None):
    return f"http://{f'ci:{token}@' if token else ''}{ROUTER}/{name}.git"


def request(path, token=None, body=None, header=None):
    """Returns the status, the headers and the text of the router's response."""
    headers = {"Authorization": header or "Basic " + base64.b64encode(f"ci:{token}".encode()).decode()}
    data = json.dumps(body).encode() if body else None
    return send(f"http://{ROUTER}/{path}", data, headers if token or header else {})


def send(address, data, headers, method=None):
    sent = urllib.request.Request(address, data, headers, method=method)
    try:
        response = urllib.request.urlopen(sent, timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        response = error
    return response.status, response.headers, response.read().decode(errors="replace")


def advertise(name, token=None, header=None):
    return request(f"{name}.git/info/refs?service=git-upload-pack", token, header=header)


class Fleet:
    """Runs `trued up`, whose goals are evaluated only when something triggers them."""

    def __init__(self, *options, **router):
        self.options = options
        if "authorizer" not in router:
            router["anonymous_writes"] = "true"
        self.environment = {f"TRUED_ROUTER__{key.upper()}": value for key, value in router.items()}
        self.environment["TRUED_SSH__LISTEN"] = SSH

    def __enter__(self):
        log = pathlib.Path("up.log")
        self.process = subprocess.Popen(
            [os.environ["PROGRAM"], "up", "--fileservers", "3", "--listen", API,
             "--router-listen", ROUTER, "--schedule", "0 0 0 1 1 *", *self.options],
            env={**os.environ, **self.environment}, stdout=log.open("w"), stderr=subprocess.STDOUT,
        )
        is_ready = lambda: "\nready\n" in log.read_text()
        wait_until("the fleet is ready", lambda: self.process.poll() is not None or is_ready())
        assert is_ready()
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGINT)
        self.process.wait(TIMEOUT)
