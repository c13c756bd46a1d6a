"""A mirror while the fleet's PostgreSQL is down. forge.rs sets DATABASE to an empty one."""

import os
import time
import urllib.parse

from fleet import Fleet, advertise, request, same, trued, wait_until
from link import Link
from server import STORED, Forge
from steps import FRESH, mirror_acme, tip

DATABASE = urllib.parse.urlsplit(os.environ["DATABASE"])


def reads_do_not_wait():
    forge, link = Forge(), Link(DATABASE.hostname, DATABASE.port or 5432)
    database = DATABASE._replace(netloc=f"{DATABASE.netloc.rpartition('@')[0]}@{link.address}").geturl()
    old = forge.create("acme/app", [STORED, "ann"])
    with Fleet("--database-url", database, authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge, *FRESH)
        same([tip("acme/app", "ann"), advertise("acme/absent", "ann")[0]], [old, 404])
        token = trued("token", "create", "ci", "--kind", "git", "--read", "**").stdout.strip()
        same(tip("acme/app", token), old)
        forge.create("acme/old", [STORED])
        narrow = trued("token", "create", "narrow", "--kind", "git", "--read", "acme/old").stdout.strip()
        same(advertise("acme/old", narrow)[0], 200)
        (forge.root / "acme/old.git").rename(forge.root / "acme/new.git")
        forge.readers["acme/new"] = forge.readers.pop("acme/old")
        forge.moved["acme/old"] = "acme/new"
        same(advertise("acme/old", narrow)[0], 404)
        link.cut()
        same([advertise("acme/old", secret)[0] for secret in [narrow, token]], [404, 200])
        pushed = forge.commit("acme/app")
        for _ in range(3):
            start = time.monotonic()
            status, headers, text = advertise("acme/app", token)
            print(f"a read without the database: {time.monotonic() - start:.1f} s")
            assert status == 200 and old in text, (status, text)
            assert "the database is down" in headers["trued-warning"], headers
        same(advertise("acme/app", "eve")[0], 404)
        forge.readers["acme/app"].add("eve")
        same([tip("acme/app", reader) for reader in ["ann", "eve"]], [pushed] * 2)
        same(request("api/v3/repos/acme/app/commits", "eve")[0], 503, "it may be another repository")
        link.is_up = True
        wait_until("the mirror has caught up", lambda: pushed in advertise("acme/app", token)[2])
