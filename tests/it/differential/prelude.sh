# shellcheck shell=bash
# Fixtures and helpers for operations.txt. Identities and dates are fixed, so both runs create the
# same objects.
set -euo pipefail
export GIT_{AUTHOR,COMMITTER}_NAME=Tester GIT_{AUTHOR,COMMITTER}_EMAIL=tester@example.org
export GIT_{AUTHOR,COMMITTER}_DATE=2020-02-01T00:00:00Z GIT_TERMINAL_PROMPT=0
export GIT_CONFIG_PARAMETERS="'init.defaultBranch=main' 'init.templateDir=' 'maintenance.auto=false'"

print_client_state() {
    git show-ref --head || true
    git symbolic-ref -q HEAD || true
    git rev-list --all --count || true
    git ls-files || true
}
trap 'print_client_state 2>/dev/null' EXIT

clone() { git clone -q "$@" "$URL" .; }
init() { git init -q "$@"; git remote add origin "$URL"; }
# Clones the project fixture without contacting the server.
checkout() { git clone -q "$@" "file://$FIXTURES/project" .; git remote set-url origin "$URL"; }
config() { GIT_CONFIG_PARAMETERS+=" '$1'"; }
oid() { git -C "$FIXTURES/project" rev-parse "$1"; }
commit() { mkdir -p src; echo "${1:-change}" | tee -a log >"src/${1:-change}"; git add .; git commit -qm "${1:-change}"; }
missing_objects() { git rev-list --objects --all --missing=print | grep -c '^?'; }
# Prints the status of each ref. Reasons go only to stderr, because a router is sometimes more
# specific than git.
push() { git push --porcelain "$@" | awk '{ print | "cat >&2"; sub(/ \(.*/, ""); print }'; }
# branches COUNT: creates branches that each have their own commit.
branches() {
    for n in $(seq "$1"); do
        printf 'commit refs/heads/many/%s\ncommitter n <e> %s +0000\ndata 0\n\n' "$n" $((1600000000 + n))
    done | git fast-import --quiet
}

write_object() { git hash-object -w --literally --stdin -t "$1"; }
# commit_as IDENT: commits with a literal author and committer.
commit_as() {
    git update-ref HEAD "$(printf 'tree %s\nparent %s\nauthor %s\ncommitter %s\n\nx\n' \
        "$(git write-tree)" "$(git rev-parse HEAD)" "$1" "$1" | write_object commit)"
}
# commit_entry MODE NAME OBJECT: commits a tree with one literal entry.
commit_entry() {
    tree=$(printf '%s %s\0%b' "$1" "$2" "$(oid "$3" | sed 's/../\\x&/g')" | write_object tree)
    git update-ref HEAD "$(git commit-tree -p HEAD -m x "$tree")"
}

create_fixtures() {
    git init -q --bare "$FIXTURES/empty"
    git init -q --bare "$FIXTURES/project"
    git init -q --bare --object-format=sha256 "$FIXTURES/sha256"
    for fixture in project sha256; do (
        git init -q --object-format="$(git -C "$FIXTURES/$fixture" rev-parse --show-object-format)" "$fixture"
        cd "$fixture"
        for day in 1 2 3 4 5; do GIT_COMMITTER_DATE=2020-01-0${day}T00:00:00Z commit "day$day"; done
        git tag -a -m release v1 main~3
        git tag light main~1
        git branch release/1 main~2
        git notes add -m note main
        git checkout -q -b topic main~1
        commit topic
        git update-ref refs/pull/1/head "$(git commit-tree -p topic -m pull 'topic^{tree}')"
        git -C "$FIXTURES/$fixture" fetch -q --keep "$PWD" 'refs/*:refs/*'
    ) done
}
