"""Runs the commands of the guide against a real Gitea."""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import urllib.request

from fleet import API, ROUTER, SPARE, TIMEOUT, advertise, git, run, same, wait_until

GUIDE = pathlib.Path(__file__).parents[3] / "docs/how-to/put-trued-in-front-of-a-forge.md"


def start(users):
    """Returns Gitea's process, and a token of each user."""
    home = pathlib.Path("gitea").absolute()
    home.mkdir()
    (home / "app.ini").write_text(
        f"I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\nWORK_PATH = {home}\n"
        f"[server]\nHTTP_ADDR = 127.0.0.1\nHTTP_PORT = {SPARE.split(':')[1]}\n"
        f"ROOT_URL = http://{SPARE}/\nDISABLE_SSH = true\nOFFLINE_MODE = true\nLFS_START_SERVER = true\n"
        "[database]\nDB_TYPE = sqlite3\n[security]\nINSTALL_LOCK = true\n"
        "[repository]\nENABLE_PUSH_CREATE_USER = true\n[log]\nLEVEL = Warn\n"
    )
    gitea = [shutil.which("gitea"), "--config", home / "app.ini"]
    # Gitea writes its own Git configuration.
    environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
    run(*gitea, "migrate", env=environment)
    tokens = {}
    for user in users:
        run(*gitea, "admin", "user", "create", "--username", user, "--password", "a long password",
            "--email", f"{user}@example.org", "--must-change-password=false", env=environment)
        tokens[user] = run(*gitea, "admin", "user", "generate-access-token", "--username", user, "--raw",
                           "--scopes", "write:repository,write:user", env=environment).stdout.split()[-1]
    process = subprocess.Popen([*gitea, "web"], env=environment, stdout=subprocess.DEVNULL,
                               stderr=subprocess.DEVNULL)

    def is_up():
        try:
            return urllib.request.urlopen(f"http://{SPARE}/api/healthz")
        except OSError:
            return None

    wait_until("Gitea is up", is_up)
    return process, tokens


def guide():
    forge, tokens = start(["acme"])
    token = tokens["acme"]
    git("init", "-q", "-b", "main", "source")

    def push():
        git("-C", "source", "commit", "-q", "--allow-empty", "-m", "change")
        git("-C", "source", "push", "-q", f"http://ci:{token}@{SPARE}/acme/app.git", "main")
        return git("-C", "source", "rev-parse", "HEAD").stdout

    def script(block):
        block = block.replace("https://git.example.org", f"http://{SPARE}")
        block = block.replace("127.0.0.1:7090", ROUTER).replace("\ntrued up", '\nexec "$0" up')
        return ["bash", "-ec", 'trued() { "$0" "$@"; }\n' + block, os.environ["PROGRAM"]]

    up, add, clone, *others = re.findall(r"```sh\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    os.environ.update(TRUED_HTTP__LISTEN=API, FORGE_TOKEN=token, CI_TOKEN=token)
    log = pathlib.Path("up.log")
    fleet = subprocess.Popen(script(up), stdout=log.open("w"), stderr=subprocess.STDOUT)
    os.environ["TRUED_URL"] = f"http://{API}"
    try:
        pushed = push()
        wait_until("the fleet is ready", lambda: "\nready\n" in log.read_text())
        run(*script(add))
        run(*script(clone))
        same(git("-C", "app", "rev-parse", "HEAD").stdout, pushed)
        *others, move, give_up = others
        for block in others:
            run(*script(block))
        for _ in range(10):
            pushed = push()
            git("-C", "app", "fetch", "origin", pushed.strip())
        same([advertise("acme/app", secret)[0] for secret in [None, "wrong"]], [401, 404])
        same([advertise(name, token)[0] for name in ["Acme/APP", "acme/absent"]], [200, 404])

        forge.terminate()
        forge.wait(TIMEOUT)
        shutil.rmtree("app")
        assert "may be behind" in run(*script(clone)).stderr
        same(git("-C", "app", "rev-parse", "HEAD").stdout, pushed)
        run(*script(move.replace("https://forge.example.org", f"http://{SPARE}/moved")))
        run(*script(give_up))
    finally:
        forge.kill()
        fleet.send_signal(signal.SIGINT)
        fleet.wait(TIMEOUT)
