"""A TCP proxy."""

import contextlib
import socket
import socketserver
import threading


def copy(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


class Link(socketserver.ThreadingTCPServer):
    """A way to a server, which an outage cuts."""

    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.server = (host, port)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.is_up = True
        self.clients: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        self.clients.append(client)
        if self.is_up:
            with socket.create_connection(self.server) as server:
                threading.Thread(target=copy, args=(server, client), daemon=True).start()
                copy(client, server)

    def cut(self) -> None:
        self.is_up = False
        for client in self.clients:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
