"""Lists are complete, however a client pages through them."""

import re

from harness import Client, create, same


def next_link(response):
    link = re.search(r'<([^>]*)>; rel="next"', response.headers.get("link", ""))
    return link and link[1]


def by_linked_number(api, path):
    """Pages as go-github does."""
    items = []
    number = 1
    while number:
        response = api.send("GET", f"{path}&page={number}").expect(200)
        items += response.json()
        found = re.search(r"[?&]page=(\d+)", next_link(response) or "")
        number = found and found[1]
    return items


def until_empty(api, path):
    items = []
    number = 1
    while page := api.get(f"{path}&page={number}"):
        items += page
        number += 1
    return items


def names(items):
    return [item.get("name") or item["ref"] for item in items]


def every_client_gets_whole_lists():
    api = create("paged")
    owner = Client("/orgs/other", "outsider")
    forks = ["paged-1", "paged-2"]
    for name in forks:
        api.send("POST", "/forks", {"organization": "acme", "name": name}).expect(202)
        owner.send("POST", "/repos", {"name": name}).expect(201)
    tags = ["v1.10", "v1.10-rc1", "v1.9"]
    refs = sorted(f"refs/tags/{name}" for name in tags)
    for ref in refs:
        api.send("POST", "/git/refs", {"ref": ref, "sha": api.tip()}).expect(201)

    lists = [(owner, "/repos", forks), (api, "/forks", forks)]
    for client, path, expected in [*lists, (api, "/tags", tags), (api, "/git/refs/tags", refs)]:
        for read in [Client.pages, by_linked_number, until_empty]:
            for size in [1, 5000]:
                found = names(read(client, f"{path}?per_page={size}"))
                same(found, expected, f"{path} {read.__name__} {size}")

    for name in ["a", "b"]:
        api.commit("main", {name: name}).expect(201)
    for path in ["/tags", "/git/refs/tags", "/commits", "/contents"]:
        links = api.send("GET", f"{path}?per_page=2").expect(200).headers.get("link")
        assert '&page=2>; rel="last"' in links, links
    api.commit("main", {"c": "c", "d": "d"}).expect(201)
    links = api.send("GET", "/commits/main?per_page=1").expect(200).headers.get("link")
    assert '&page=2>; rel="last"' in links, links

    for client, path, expected in lists:
        first = client.send("GET", f"{path}?per_page=1").expect(200)
        client.send("DELETE", first.json()[0]["url"]).expect(204)
        same(names(client.pages(next_link(first))), expected[1:], path)
