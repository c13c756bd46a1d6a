"""A mirror while the fleet's PostgreSQL is down. forge.rs sets DATABASE to an empty one."""

import contextlib
import os
import socket
import socketserver
import threading
import time
import urllib.parse

from fleet import Fleet, advertise, same, wait_until
from server import STORED, Forge
from steps import FRESH, mirror_acme, tip

DATABASE = urllib.parse.urlsplit(os.environ["DATABASE"])


def copy(source, destination):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


class Relay(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), None)
        self.is_up = True
        self.clients = []
        user = DATABASE.netloc.rpartition("@")[0]
        self.url = DATABASE._replace(netloc=f"{user}@127.0.0.1:{self.server_address[1]}").geturl()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        self.clients.append(client)
        if self.is_up:
            server = socket.create_connection((DATABASE.hostname, DATABASE.port or 5432))
            threading.Thread(target=copy, args=(server, client), daemon=True).start()
            copy(client, server)

    def cut(self):
        self.is_up = False
        for client in self.clients:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)


def reads_do_not_wait():
    forge, relay = Forge(), Relay()
    old = forge.create("acme/app", [STORED, "ann"])
    with Fleet("--database-url", relay.url, authorizer=forge.authorizer, authorizer_cache="0s"):
        mirror_acme(forge, *FRESH)
        same([tip("acme/app", "ann"), advertise("acme/absent", "ann")[0]], [old, 404])
        relay.cut()
        pushed = forge.commit("acme/app")
        for _ in range(3):
            start = time.monotonic()
            status, headers, text = advertise("acme/app", "ann")
            print(f"a read without the database: {time.monotonic() - start:.1f} s")
            assert status == 200 and old in text, (status, text)
            assert "the database is down" in headers["trued-warning"], headers
        same(advertise("acme/app", "eve")[0], 404)
        forge.readers["acme/app"].add("eve")
        same(advertise("acme/app", "eve")[0], 503, "no pull shows that it is the same repository")
        relay.is_up = True
        wait_until("the mirror has caught up", lambda: pushed in advertise("acme/app", "ann")[2])
