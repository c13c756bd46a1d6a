# What a fleet holds before an upgrade, and the checks that it still holds it. Source this file
# after lib.sh, and set TRUED_URL and TRUED_TOKEN. Functions take the trued command as PROGRAM...
#
# TRUED_TEST_STORE is where the old version keeps LFS objects: `directory`, `s3`, or `default` for
# its own choice.
# shellcheck shell=bash
# shellcheck disable=SC2154

need git-lfs jq
export TRUED_BACKUP__URL=$work/backups
mkdir "$TRUED_BACKUP__URL" "$work/lfs"

start_s3() {
    local address
    need minio curl
    address=127.0.0.1:$(free_port)
    export AWS_ENDPOINT=http://$address AWS_ALLOW_HTTP=true AWS_REGION=us-east-1
    export AWS_ACCESS_KEY_ID=trued-test AWS_SECRET_ACCESS_KEY=trued-test-secret
    HOME=$work MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY \
        MINIO_BROWSER=off MINIO_UPDATE=off minio server "$work/s3" --address "$address" >"$work/s3.log" 2>&1 &
    wait_until "the bucket exists" curl -sSf --noproxy '*' -X PUT --aws-sigv4 aws:amz:us-east-1:s3 \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" "$AWS_ENDPOINT/trued"
}

case ${TRUED_TEST_STORE:-directory} in
directory) export TRUED_LFS__URL=$work/lfs ;;
s3) export TRUED_LFS__URL=s3://trued/lfs && start_s3 ;;
default) ;;
*) fail "TRUED_TEST_STORE must be directory, s3 or default" ;;
esac

git_lfs() {
    git -c filter.lfs.process='git-lfs filter-process' -c filter.lfs.required=true \
        -c lfs.locksverify=false "$@"
}

# Usage: apply_policy PROGRAM... Applies an edited built-in goal and a policy file.
apply_policy() {
    local directory=$work/policy
    "$@" policy export "$directory" racks-differ >/dev/null
    sed -i 's/200 AS priority/210 AS priority/' "$directory/goals/racks-differ.sql"
    cat >"$directory/policy.toml" <<END
[goals.removals-finish]
param.retention = "90d"

[limits.re-replicate]
bytes_per_second = "50MiB"
END
    "$@" apply "$directory" --yes --confirm 0 --accept stops-healing --accept fixture --reason test \
        >"$work/apply.log" 2>&1
}

# Usage: add_contents ADDRESS PROGRAM... Sets `origin` to the routers' URL, with a Git token.
add_contents() {
    local address=$1 name
    shift
    "$@" token create ann --kind git --write '**' >"$work/git-token" 2>/dev/null
    "$@" token create viewer --role viewer >"$work/viewer-token" 2>/dev/null
    origin=http://ann:$(<"$work/git-token")@$address

    git init --quiet --initial-branch main "$work/site"
    echo '*.bin filter=lfs -text' >"$work/site/.gitattributes"
    head -c 100000 /dev/urandom >"$work/site/large.bin"
    git_lfs -C "$work/site" add .
    git_lfs -C "$work/site" commit --quiet --message 'Add a large file'
    for name in team/site team/gone; do
        wait_until "$name is created" "$@" repo create "$name"
        git_lfs -C "$work/site" lfs push --all "$origin/$name.git" main >/dev/null
        git -C "$work/site" push --quiet --no-verify "$origin/$name.git" main
    done
    {
        "$@" repo label team/site tier=gold
        "$@" repo fork team/site ann/site
        "$@" repo remove team/gone --yes --reason test
        "$@" mirror add mirrors/site "http://$address/team/site.git" --source-token-file "$work/git-token"
        "$@" mirror add 'cached/*' "http://$address/team" --source-token-file "$work/git-token" --yes
        "$@" branch-rule set main --repo 'team/**' --branch main
        "$@" exception mute BACKLOG_STALLED --for 2h --reason test
        "$@" backup now team/site
    } >"$work/contents.log"
    wait_until "the mirror is pulled" has_site mirrors/site
    wait_until "the prefix has a mirror" has_site cached/site
    wait_until "team/site is backed up" is_backed_up team/site "$@"
    backed_up_at=$(date --utc --date '1 second' +%FT%TZ)
    backed_up_commit=$(git -C "$work/site" rev-parse main)
    describe_settings "$@" >"$work/settings"
    list_stored_files >"$work/stored-files"
}

is_backed_up() { "${@:2}" repo show "$1" -o json | jq --exit-status '.backup.due == false'; }

# Usage: has_site NAME [COMMIT]. Whether a clone has that commit, or the newest, and the LFS file.
has_site() {
    rm -rf "$work/copy"
    git_lfs clone --quiet "$origin/$1.git" "$work/copy" \
        && [ "$(git -C "$work/copy" rev-parse HEAD)" = "${2:-$(git -C "$work/site" rev-parse main)}" ] \
        && cmp "$work/site/large.bin" "$work/copy/large.bin"
}

# Prints what an operator has set, without what changes by itself.
describe_settings() {
    rm -rf "$work/exported"
    "$@" policy export "$work/exported" >/dev/null
    (cd "$work/exported" && grep --recursive '' . | sort)
    "$@" token list -o json | jq --sort-keys '[.tokens[] | {name, scope}] | sort_by(.name)'
    "$@" exception list -o json | jq --sort-keys '[.exceptions[] | {effect, reason, until}]'
    "$@" branch-rule list -o json | jq --sort-keys .
    "$@" repo show team/site -o json | jq --sort-keys '{id, labels}'
    "$@" repo show ann/site -o json | jq --sort-keys '{id, labels, parent}'
    "$@" mirror show mirrors/site -o json | jq --sort-keys '{url, refs, interval_ms}'
    "$@" repo show cached/site -o json | jq .id
}

# Lists the replicas, and the files in both stores but the marker that workers keep replacing.
list_stored_files() {
    {
        find "$TRUED_BACKUP__URL" "$work/lfs" -type f ! -path '*/identity/*'
        find "$work" -path '*/repositories/*.git' -prune -print 2>/dev/null || true
    } | sort
}

# Usage: assert_contents_kept NAME PROGRAM... Restores the first backup as NAME.
assert_contents_kept() {
    local restored=$1 missing
    shift
    describe_settings "$@" | diff "$work/settings" - || fail "settings have changed"
    TRUED_TOKEN=$(<"$work/viewer-token") "$@" repo list >/dev/null || fail "an API token was lost"
    missing=$(list_stored_files | comm -23 "$work/stored-files" -)
    [ -z "$missing" ] || fail "files were deleted: $missing"
    has_site team/site || fail "team/site has changed"
    has_site ann/site "$backed_up_commit" || fail "the fork has changed"

    git_lfs -C "$work/site" commit --quiet --allow-empty --message "Before $restored"
    git -C "$work/site" push --quiet --no-verify "$origin/team/site.git" main
    ! git -C "$work/site" push --quiet --no-verify "$origin/team/site.git" +main~:main 2>/dev/null \
        || fail "the branch rule allowed a force push"
    "$@" mirror sync mirrors/site >/dev/null
    wait_until "the mirror is pulled with its stored token" has_site mirrors/site
    "$@" mirror sync cached/site >/dev/null
    wait_until "the prefix is pulled with its stored token" has_site cached/site
    "$@" backup now team/site >/dev/null
    wait_until "the backup chain is extended" is_backed_up team/site "$@"
    "$@" backup restore team/site --at "$backed_up_at" --name "$restored" >/dev/null
    has_site "$restored" "$backed_up_commit" || fail "the restored backup differs"

    "$@" repo undelete team/gone --reason test >/dev/null
    wait_until "the removed repository is back" has_site team/gone "$backed_up_commit"
    "$@" repo remove team/gone --yes --reason test >/dev/null
}

# Usage: move_lfs_objects PROGRAM... Follows "Choose where LFS objects are stored".
move_lfs_objects() {
    "$@" lfs store fileservers --reason test --yes --wait --timeout 5m >"$work/move.log" 2>&1 \
        || fail "the LFS objects were not moved"
    has_site team/site || fail "team/site has lost its LFS object"
    has_site ann/site "$backed_up_commit" || fail "the fork has lost its LFS object"
}

# Usage: is_healthy PROGRAM... Also requires that every goal could be evaluated.
is_healthy() {
    "$@" status && "$@" goal list -o json | jq --exit-status 'all(.goals[]; .state != "unknown")'
}
