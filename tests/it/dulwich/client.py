"""Exercises a router with the dulwich client. Prints the ID of the pushed commit."""

import io
import os
import sys

from dulwich import porcelain
from dulwich.client import get_transport_and_path
from dulwich.repo import Repo

url, sha256, many, references = sys.argv[1:]
SOMEONE = b"Someone <someone@example.org>"


def clone(name, source=url, **options):
    return porcelain.clone(source, name, errstream=io.BytesIO(), **options)


def commit(repository, name):
    path = os.path.abspath(os.path.join(repository.path, name))
    with open(path, "w") as file:
        file.write(name)
    porcelain.add(repository, [path])
    return porcelain.commit(repository, message=name.encode(), author=SOMEONE, committer=SOMEONE)


def rejected_refs(repository, refspecs, **options):
    result = porcelain.push(repository, url, refspecs, outstream=io.BytesIO(), errstream=io.BytesIO(), **options)
    return {name: reason for name, reason in result.ref_status.items() if reason}


def push(repository, refspecs, **options):
    errors = rejected_refs(repository, refspecs, **options)
    assert not errors, errors


one, two, _ = (clone(f"v{version}", protocol_version=version) for version in (0, 1, 2))
assert len(list(clone("shallow", depth=1).get_walker())) == 1
partial = clone("partial", bare=True, filter_spec="blob:none")
assert all(entry.sha not in partial.object_store for entry in partial[partial[b"HEAD"].tree].items())
assert len(clone("sha256", sha256).head()) == 64
listed = clone("many", many, bare=True).get_refs()
assert len({name.split(b"/topic/")[1] for name in listed if b"/topic/" in name}) == int(references)

first = commit(one, "first")
push(one, b"HEAD:refs/heads/dulwich", push_options=["ci.skip"])
push(one, b"HEAD:refs/heads/gone")
commit(two, "other")
push(two, b"+HEAD:refs/heads/gone")


def concurrent_update(seen):
    """Emulates --force-with-lease: the ref changes after dulwich has read its old value."""
    push(one, b"+HEAD:refs/heads/gone")
    return {b"refs/heads/gone": commit(two, "late")}


client, path = get_transport_and_path(url)
assert client.send_pack(path, concurrent_update, two.generate_pack_data).ref_status[b"refs/heads/gone"]
push(one, b":refs/heads/gone")
assert len(rejected_refs(one, [b"HEAD:refs/heads/gone", b"HEAD:refs/heads/dulwich/below"], atomic=True)) == 2

porcelain.tag_create(one, b"dulwich-tag")
push(one, [b"HEAD:refs/heads/many/%d" % n for n in range(1000)] + [b"refs/tags/dulwich-tag"], atomic=True)
fetched = porcelain.fetch(two, url, errstream=io.BytesIO())
assert fetched.refs[b"refs/heads/many/999"] == first and first in Repo(two.path).object_store
print(first.decode())
