#!/usr/bin/env bash
# Follows "Upgrade `trued up`" in docs/how-to/upgrade.md, from TRUED_TEST_OLDER to TRUED_TEST_PROGRAM.
# Without the former, it only restarts the latter.
# shellcheck source=tests/deployment/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

for name in "${!TRUED_@}"; do [[ $name == TRUED_TEST_* ]] || unset "$name"; done
# shellcheck source=tests/deployment/upgrade/contents.sh
. "$repository/tests/deployment/upgrade/contents.sh"
old=${TRUED_TEST_OLDER:-$trued}
api=127.0.0.1:$(free_port)
router=127.0.0.1:$(free_port)
export TRUED_URL=http://$api TRUED_RECOVERY__KEY_FILE=$work/data/recovery.key

show_logs() { tail -n 25 "$work"/*.log; }
on_failure show_logs

start() {
    env -u TRUED_RECOVERY__KEY_FILE "$1" up --data "$work/data" --listen "$api" --router-listen "$router" \
        >>"$work/up.log" 2>&1 &
    fleet=$!
    wait_until "the fleet has started" test -e "$work/data/up.json"
    # Versions up to 0.2.0 write no token, and need none.
    if [ -e "$work/data/admin.token" ]; then
        TRUED_TOKEN=$(<"$work/data/admin.token")
        export TRUED_TOKEN
    fi
    wait_until "the fleet is healthy" is_healthy "$1"
}

stop() {
    kill -TERM "$fleet"
    wait "$fleet" || fail "trued up exited with $?"
}

say "starting the old version"
start "$old"
apply_policy "$old"
add_contents "$router" "$old"
stop

say "starting the new version"
start "$trued"
assert_contents_kept restored/new "$trued"
move_lfs_objects "$trued"
wait_until "the fleet is healthy" is_healthy "$trued"
stop
say "nothing was lost"
