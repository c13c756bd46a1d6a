"""Compares searches with ripgrep, for generated patterns and globs."""

import json
import pathlib
import random

from generated import exact
from harness import Git, import_repository, run, same
from no_clone import grep, refused

DIRECTORIES = ["", "", "src/", "src/app/", "src/app/src/", "test/", "lib/test/", ".ci/"]
FILES = ["index.ts", "a.tsx", "main.rs", "ab", "b.min.js", ".env", "é.md"]
WORDS = [b"fn", b"Fn", b"main()", b"a|b", b"42", b"x_1", b"\xe9", b"\t", b"\r", b"", b"-",
         *(word.encode() for word in ["é", "École", "straße", "٣", "日本", "\u212a", "k"])]
ATOMS = ["fn", "main\\(", "\\d", "\\D", "\\w", "\\W", "\\s", "\\S", ".", "[a-f]", "[^a-z ]", "é", "k",
         "[[:upper:]]", "\\p{Han}", "\\pL", "[\\w-]", "[\\w&&[^\\d]]", "(fn|42)", "(?i:ÉC)", "\\x20",
         "(?-u:\\w)", "\\|", "(?P<name>x)_"]
ANCHORS = ["^", "$", "\\b"]
REPEATS = ["", "", "", "+", "*", "?", "{2}", "{1,2}", "+?"]
GLOBS = ["src/**/*.ts", "*.ts", "*.{ts,tsx}", "**/test/**", "src/*", "src/**", "*/index.ts", "?b",
         "index.ts", "/index.ts", "{src,lib}/**/*.rs", "[a-b]*", "[!a]*.ts*", "s**/index.ts", "*",
         "**/src/*.md", "src/app/main.rs", "**", ".*", "*.min.*", "**/app/**/a.tsx"]
EXCLUDED = [*GLOBS, "test", "test/", "src/app", "/src", "ab/"]


def random_pattern(rng):
    parts = [rng.choice(ATOMS) + rng.choice(REPEATS) for _ in range(rng.randint(1, 3))]
    if rng.random() < 0.4:
        anchor = rng.choice(ANCHORS)
        parts.insert(0 if anchor == "^" else len(parts) if anchor == "$" else rng.randint(0, 1), anchor)
    return "".join(parts)


def ripgrep(pattern, options):
    search = ["rg", "--no-config", "--json", "--hidden", "--no-ignore", *options, "-e", pattern, "."]
    result = run("env", "-C", "tree", *search, check=False)
    assert result.returncode < 2, result
    events = [json.loads(line) for line in result.stdout.splitlines()]
    matches = [event["data"] for event in events if event["type"] == "match"]
    return sorted((match["path"]["text"][2:], match["line_number"]) for match in matches)


def searches_equal_ripgrep():
    rng = random.Random(1)
    for path in sorted({directory + file for directory in DIRECTORIES for file in FILES}):
        lines = [b" ".join(rng.choices(WORDS, k=rng.randrange(4))) for _ in range(rng.randrange(1, 7))]
        file = pathlib.Path("tree", path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"\n".join([*lines, b"7"]) + rng.choice([b"", b"\n"]))
    pathlib.Path("tree/marked").write_bytes("\ufefffn\n".encode())
    git = Git.init("compared", "--bare")
    for command in [["add", "."], ["commit", "-m", "files"]]:
        git("--work-tree", pathlib.Path("tree").resolve(), *command)
    api = import_repository("compared")

    cases = [(pattern, [], []) for pattern in ["\\d+", "^fn", "^$", "\\w+ " * 40 + "|k"]]
    cases += [(random_pattern(rng), [], []) for _ in range(150)]
    cases += [("7", [glob], []) for glob in GLOBS] + [("7", [], [glob]) for glob in EXCLUDED]
    cases += [("7", rng.sample(GLOBS, 2), rng.sample(EXCLUDED, rng.randint(0, 2))) for _ in range(40)]
    differences = []
    for pattern, included, excluded in cases:
        ignore_case = rng.random() < 0.3
        options = ["-i"] * ignore_case + [f"-g{glob}" for glob in included]
        expected = ripgrep(pattern, options + [f"-g!{glob}" for glob in excluded])
        found = grep(api, pattern, path=included, exclude=excluded, ignore_case=ignore_case)
        lines = sorted((exact(file, "path").decode(), line["number"])
                       for file in found.expect(200).json()["files"] for line in file["lines"])
        if lines != expected:
            differences.append((pattern, options, excluded, sorted(set(lines) ^ set(expected))[:3]))
    same(differences, [])

    grep(api, "7", branch="main").expect(200)
    grep(api, "7", branch="nope").expect(404)
    refused(grep(api, "7", glob="*.ts"), "`glob`")
    for pattern in ["(a)\\1", "a(?=b)", "a\nb"]:
        refused(grep(api, pattern), "invalid pattern")
    for glob in ["*.{ts", "[a", "..", "{a,b}" * 20]:
        refused(grep(api, "7", path=glob), "invalid glob")
