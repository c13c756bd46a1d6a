"""Changes a real Gitea at random, and makes each read both there and through trued."""

import collections
import hashlib
import json
import os
import pathlib
import random
import shutil

import gitea
from fleet import ROUTER, SPARE, Fleet, count, git, same, send, trued
from link import Link

NAMES = ["one", "two", "three", "four"]
READERS = ["ann", "bob"]
STEPS = 60


class World:
    def __init__(self, rng: random.Random, tokens: dict[str, str], link: Link) -> None:
        self.rng, self.tokens, self.link = rng, tokens, link
        # The work tree of each name. A new repository gets a new one.
        self.trees: dict[str, str] = {}
        # The work tree that had each name last.
        self.former: dict[str, str] = {}
        self.created = 0
        # The commits of every repository that each reader was ever allowed to read.
        self.entitled: dict[str, set[str]] = collections.defaultdict(set)
        self.commits: dict[str, list[str]] = collections.defaultdict(list)
        # Whether Gitea's last answer that trued has seen was a denial.
        self.denied: dict[tuple[str, str], bool] = {}
        self.served = collections.Counter[str]()

    def api(self, method: str, path: str, body: object = None) -> None:
        headers = {"Authorization": f"token {self.tokens['acme']}", "Content-Type": "application/json"}
        status, _, text = send(f"http://{SPARE}/api/v1/{path}", json.dumps(body).encode(), headers, method)
        assert status < 300, (method, path, status, text)

    def url(self, server: str, user: str, name: str) -> str:
        return f"http://{user}:{self.tokens[user]}@{server}/acme/{name}.git"

    def create(self, name: str, readers: list[str]) -> None:
        self.api("POST", "user/repos", {"name": name, "private": True})
        self.created += 1
        tree = self.trees[name] = f"tree-{self.created}"
        git("init", "-q", "-b", "main", tree)
        git("-C", tree, "lfs", "install", "--local")
        git("-C", tree, "lfs", "track", "large")
        self.push(name)
        self.push(name)
        for reader in readers:
            self.permit(name, reader, "PUT")

    def permit(self, name: str, reader: str, method: str) -> None:
        self.api(method, f"repos/acme/{name}/collaborators/{reader}", {"permission": "read"})

    def push(self, name: str, *options: str) -> None:
        tree = self.trees[name]
        pathlib.Path(tree, self.rng.choice(["small", "large"])).write_text(str(self.rng.random()))
        git("-C", tree, "add", "-A")
        git("-C", tree, "commit", "-q", "-m", str(self.rng.random()), *options)
        git("-C", tree, "push", "-qf", self.url(SPARE, "acme", name), "main")
        self.commits[tree].append(git("-C", tree, "rev-parse", "HEAD").stdout.strip())

    def delete(self, name: str) -> None:
        self.api("DELETE", f"repos/acme/{name}")
        self.former[name] = self.trees.pop(name)

    def change(self, name: str) -> str:
        free = [other for other in NAMES if other not in self.trees]
        action = "create" if name in free else self.rng.choice(
            ["push"] * 3 + ["force", "permit", "permit", "delete", "outage"] + ["rename"] * bool(free))
        match action:
            case "create":
                self.create(name, self.rng.sample(READERS, self.rng.randint(1, 2)))
            case "push":
                self.push(name)
            case "force":
                self.push(name, "--amend")
            case "permit":
                self.permit(name, self.rng.choice(READERS), self.rng.choice(["PUT", "DELETE"]))
            case "delete":
                self.delete(name)
            case "rename":
                new = self.rng.choice(free)
                self.api("PATCH", f"repos/acme/{name}", {"name": new})
                self.trees[new] = self.former[name] = self.trees.pop(name)
            case "outage":
                self.outage()
        return action

    def read(self, server: str, reader: str, name: str) -> tuple[str, str] | None:
        """Returns the refs of a clone, and the digest of its LFS file."""
        shutil.rmtree("clone", ignore_errors=True)
        lfs = ["-c", "filter.lfs.process=git-lfs filter-process", "-c", "filter.lfs.required=true"]
        if git("clone", *lfs, self.url(server, reader, name), "clone", check=False).returncode:
            return None
        large = pathlib.Path("clone/large")
        content = large.read_bytes() if large.exists() else b""
        return git("-C", "clone", "show-ref").stdout, hashlib.sha256(content).hexdigest()

    def compare(self, name: str) -> None:
        # Gitea redirects a former name for Git, but not for LFS.
        tree = self.trees.get(name) or self.former.get(name)
        current = next((other for other in self.trees if self.trees[other] == tree), name)
        for reader in READERS:
            is_listed = not git("ls-remote", self.url(SPARE, reader, name), check=False).returncode
            direct = self.read(SPARE, reader, current) if is_listed else None
            same(self.read(ROUTER, reader, name), direct, f"{reader} reads {name}")
            self.denied[reader, name] = direct is None
            self.served["equal" if direct else "denied"] += 1
            if direct:
                self.entitled[reader].add(next(t for t, c in self.commits.items() if direct[0][:40] in c))
                self.probe(reader, name)

    def probe(self, reader: str, name: str) -> None:
        """No commit of another repository can be fetched by its ID."""
        for tree in set(self.commits) - self.entitled[reader]:
            fetched = git("-C", "clone", "fetch", self.url(ROUTER, reader, name), self.commits[tree][0], check=False)
            assert fetched.returncode, f"{reader} has fetched from {tree} through {name}"

    def outage(self) -> None:
        self.link.cut()
        for name in NAMES:
            for reader in READERS:
                if self.read(ROUTER, reader, name):
                    assert not self.denied.get((reader, name), True), f"{reader} reads {name}"
                    head = git("-C", "clone", "rev-parse", "HEAD").stdout.strip()
                    assert any(head in self.commits[tree] for tree in self.entitled[reader])
                    self.served["in an outage"] += 1
        self.link.is_up = True


def compare() -> None:
    seed = int(os.environ.get("TRUED_TEST_SEED", "1"))
    forge, tokens = gitea.start(["acme", *READERS])
    link = Link("127.0.0.1", int(SPARE.split(":")[1]))
    world = World(random.Random(seed), tokens, link)
    authorizer = f"http://{link.address}" + "/{repository}.git/info/refs?service=git-upload-pack"
    pathlib.Path("token").write_text(tokens["acme"])
    # Gitea's LFS links lead past the link.
    os.environ["TRUED_OUTBOUND__ALLOWED_NETWORKS"] = "127.0.0.1"
    try:
        with Fleet(authorizer=authorizer, authorizer_cache="0s", authorizer_grace="1h"):
            add = ["mirror", "add", "acme/*", f"http://{link.address}/acme", "--source-token-file", "token"]
            trued(*add, "--max-staleness", "0s", "--yes")
            world.create("one", ["ann"])
            world.create("two", READERS)
            for name in ["one", "two"]:
                world.compare(name)
            world.delete("one")
            world.create("one", ["bob"])
            world.compare("one")
            world.outage()
            same(world.served["in an outage"], 2, "both read two, and nobody reads one")

            for step in range(STEPS):
                name = world.rng.choice(NAMES)
                print(f"seed {seed}, step {step}: {name}: {world.change(name)}", flush=True)
                for read in sorted({name, world.rng.choice(NAMES)}):
                    world.compare(read)
            print(dict(world.served), count("mirrors"), "mirrors")
    finally:
        forge.kill()
