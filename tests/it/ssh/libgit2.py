"""Clones, pushes and deletes over SSH with libgit2. Prints the ID of the pushed commit.

libgit2 does not close its side of the channel before it reads the push report.
"""

import sys

import pygit2

url, key = sys.argv[1:]


class Callbacks(pygit2.RemoteCallbacks):
    def __init__(self):
        super().__init__(credentials=pygit2.Keypair("git", key + ".pub", key, ""))
        self.report = {}

    def certificate_check(self, certificate, valid, host):
        return True

    def push_update_reference(self, refname, message):
        self.report[refname] = message


def push(*refspecs):
    callbacks = Callbacks()
    repository.remotes["origin"].push(list(refspecs), callbacks=callbacks)
    assert list(callbacks.report.values()) == [None] * len(refspecs), callbacks.report


repository = pygit2.clone_repository(url, "libgit2", bare=True, callbacks=Callbacks())
tree = repository.TreeBuilder()
tree.insert("file", repository.create_blob(b"libgit2\n"), pygit2.GIT_FILEMODE_BLOB)
author = pygit2.Signature("Tester", "tester@example.org")
tip = repository.create_commit(
    "refs/heads/kept", author, author, "change", tree.write(), [repository.head.target]
)
push("refs/heads/kept:refs/heads/kept")
# The pack of this push is empty, and a deletion has none.
push("refs/heads/kept:refs/heads/gone")
push(":refs/heads/gone")
print(tip)
