#!/usr/bin/env bash
# Follows docs/how-to/upgrade.md under pushes and clones, none of which may fail. The fleet has
# PostgreSQL, a controller, a worker, three agents, and two routers behind HAProxy. It must then
# replace a lost fileserver.
#
# It upgrades from TRUED_TEST_OLDER to TRUED_TEST_PROGRAM. Without the former, the latter must be a
# debug build. It then also stands for the next release, with another version and upgrade.sql as one
# more migration.
# shellcheck source=tests/deployment/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

postgres_programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
PATH=$PATH:$postgres_programs
need initdb pg_ctl haproxy curl jq
for name in "${!TRUED_@}"; do [[ $name == TRUED_TEST_* ]] || unset "$name"; done
# shellcheck source=tests/deployment/upgrade/contents.sh
. "$repository/tests/deployment/upgrade/contents.sh"

next_version=""
old=("${TRUED_TEST_OLDER:-$trued}")
new=("$trued")
if [ -z "${TRUED_TEST_OLDER:-}" ]; then
    next_version=99.0.0
    migration=$(<"$repository/tests/deployment/upgrade.sql")
    new=(env "TRUED_TEST_VERSION=$next_version" "TRUED_TEST_MIGRATION=$migration" "$trued")
fi

agents=(fs-1 fs-2 fs-3)
declare -A port probe pid
for name in postgres api join balancer rt-1 rt-2 "${agents[@]}" fs-4; do port[$name]=$(free_port); done
for name in ctl-1 wrk-1 rt-1 rt-2 "${agents[@]}" fs-4; do probe[$name]=$(free_port); done
export TRUED_URL=http://127.0.0.1:${port[api]}

show_logs() { tail -n 25 "$work"/*.log; }
on_failure show_logs

# --- the fleet ----------------------------------------------------------------------

# PostgreSQL refuses to run as root.
as_postgres() {
    if [ "$(id -u)" -eq 0 ]; then (cd / && runuser -u postgres -- "$@"); else "$@"; fi
}

start_postgres() {
    local data=$work/postgres
    mkdir -m 700 "$data"
    if [ "$(id -u)" -eq 0 ]; then chown postgres "$data"; fi
    as_postgres initdb -D "$data" -U trued -E UTF8 --locale=C --auth=trust --no-sync >"$work/postgres.log"
    at_exit as_postgres "$(command -v pg_ctl)" -D "$data" -m immediate stop
    as_postgres pg_ctl -D "$data" -w -t 300 start >>"$work/postgres.log" 2>&1 \
        -o "-p ${port[postgres]} -k '' -c listen_addresses=127.0.0.1"
}

start_balancer() {
    cat >"$work/haproxy.cfg" <<END
global
    maxconn 100
listen routers
    mode http
    bind 127.0.0.1:${port[balancer]}
    timeout connect 60s
    timeout check 60s
    timeout client 5m
    timeout server 5m
    option httpchk GET /readyz
    option redispatch 1
    stats uri /haproxy
    retry-on conn-failure empty-response
    default-server check inter 1s rise 1
    server rt-1 127.0.0.1:${port[rt-1]} port ${probe[rt-1]}
    server rt-2 127.0.0.1:${port[rt-2]} port ${probe[rt-2]}
END
    haproxy -db -f "$work/haproxy.cfg" >"$work/haproxy.log" 2>&1 &
}

# Usage: start NAME PROGRAM... Returns when the component is ready.
start() {
    local name=$1 role arguments
    shift
    case $name in
    ctl-*) role=CONTROLLER arguments=(serve --listen "127.0.0.1:${port[api]}") ;;
    wrk-*) role=WORKER arguments=(worker) ;;
    rt-*) role=ROUTER arguments=(router --listen "127.0.0.1:${port[$name]}") ;;
    fs-*)
        role=AGENT
        arguments=(agent --listen "127.0.0.1:${port[$name]}" --root "$work/$name")
        [ -e "$work/$name.json" ] || arguments+=(--rack "rack-$name")
        ;;
    esac
    [ "$role" = AGENT ] || arguments+=(--config "$work/trued.toml")
    [ -e "$work/$name.json" ] || arguments+=(--name "$name" --join "https://127.0.0.1:${port[join]}")
    env "TRUED_JOIN_TOKEN=$(token "$role")" "TRUED_TELEMETRY__METRICS_LISTEN=127.0.0.1:${probe[$name]}" \
        "$@" "${arguments[@]}" --credentials "$work/$name.json" >>"$work/$name.log" 2>&1 &
    pid[$name]=$!
    wait_until "$name is ready" is_ready "$name"
    kill -0 "${pid[$name]}" || fail "$name exited"
}

token() { sed -n "s/^$1_TOKEN=//p" "$work/tokens"; }

# Also ends the wait for a process that has exited.
is_ready() {
    ! kill -0 "${pid[$1]}" || curl --fail --silent --show-error --noproxy '*' "http://127.0.0.1:${probe[$1]}/readyz"
}

stop() {
    kill -TERM "${pid[$1]}"
    wait "${pid[$1]}" || fail "$1 exited with $?"
}

# Usage: restart NAME PROGRAM...
restart() {
    stop "$1"
    start "$@"
    if [[ $1 == rt-* ]]; then wait_until "HAProxy uses $1" is_balanced_to "$1"; fi
    wait_for_traffic
}

is_balanced_to() {
    curl --fail --silent --noproxy '*' "http://127.0.0.1:${port[balancer]}/haproxy;csv" \
        | awk -F , -v name="$1" '$2 == name && $18 == "UP" { up = 1 } END { exit !up }'
}

# Usage: status_is JQ_CONDITION. The exit code of `status` describes the fleet's health.
status_is() {
    "${new[@]}" status -o json >"$work/status.json" || true
    jq --compact-output '{notes, components, repositories}' "$work/status.json"
    jq --exit-status --arg next "$next_version" "$1" "$work/status.json"
}

is_fully_replicated() {
    "${new[@]}" sql -o json "SELECT count(*) FROM repository_redundancy WHERE healthy_count < 3" \
        | jq --exit-status '.rows == [[0]]'
}

# --- the clients --------------------------------------------------------------------

start_cloner() {
    touch "$work/clones" "$work/failed-clones"
    until [ -e "$work/stop-cloner" ]; do
        rm -rf "$work/cloner"
        # A clone has every commit that was acknowledged before it began.
        commit=$(tail -n 1 "$work/acknowledged")
        if timeout 120 git clone --quiet --bare "$url" "$work/cloner" \
            && git -C "$work/cloner" merge-base --is-ancestor "$commit" main; then
            echo >>"$work/clones"
        else
            echo >>"$work/failed-clones"
        fi
        sleep 0.2
    done 2>"$work/cloner.log" &
    cloner=$!
}

has_cloned() { [ "$(wc -l <"$work/clones")" -ge "$1" ]; }

assert_no_operation_failed() {
    assert_no_push_failed
    [ ! -s "$work/failed-clones" ] || fail "$(wc -l <"$work/failed-clones") clones failed"
}

# Pushes a new LFS object, and clones it with all earlier ones.
transfer_lfs_objects() {
    echo "$SRANDOM" >"$work/media/$SRANDOM.bin"
    git_lfs -C "$work/media" add .
    git_lfs -C "$work/media" commit --quiet --message 'Add a large file'
    git_lfs -C "$work/media" lfs push --all "$origin/media.git" main >/dev/null || fail "an LFS upload failed"
    git -C "$work/media" push --quiet --no-verify "$origin/media.git" main || fail "a push with LFS failed"
    rm -rf "$work/copy"
    git_lfs clone --quiet "$origin/media.git" "$work/copy" || fail "a clone with LFS failed"
    diff --recursive --exclude .git "$work/media" "$work/copy" || fail "LFS objects differ"
}

wait_for_traffic() {
    local clones
    transfer_lfs_objects
    clones=$(wc -l <"$work/clones")
    wait_for_pushes 3
    wait_until "3 more clones succeed" has_cloned $((clones + 3))
    assert_no_operation_failed
}

# --- the test -----------------------------------------------------------------------

say "starting the old version"
start_postgres
cat >"$work/trued.toml" <<END
[database]
url = "postgres://trued@127.0.0.1:${port[postgres]}/postgres"
[join]
listen = "127.0.0.1:${port[join]}"
[router]
url = "http://127.0.0.1:${port[balancer]}"
END
"${old[@]}" init --config "$work/trued.toml" --name ctl-1 --credentials "$work/ctl-1.json" \
    >"$work/tokens" 2>"$work/init.log"
TRUED_TOKEN=$(token ADMIN)
export TRUED_TOKEN
for name in ctl-1 wrk-1 rt-1 rt-2 "${agents[@]}"; do start "$name" "${old[@]}"; done
start_balancer
wait_until "the fileservers are online" status_is '[.fileservers[] | select(.health == "online")] | length == 3'
wait_until "the repository is created" "${old[@]}" repo create demo
url=http://alice:$("${old[@]}" token create alice --kind git --write '**' 2>/dev/null)@127.0.0.1:${port[balancer]}/demo.git
for name in rt-1 rt-2; do
    wait_until "$name serves the repository" git ls-remote "${url/:${port[balancer]}/:${port[$name]}}"
    wait_until "HAProxy uses $name" is_balanced_to "$name"
done
apply_policy "${old[@]}"
export TRUED_RECOVERY__KEY_FILE=$work/recovery.key
add_contents "127.0.0.1:${port[balancer]}" "${old[@]}"
"${old[@]}" repo create media >/dev/null
git init --quiet --initial-branch main "$work/media"
cp "$work/site/.gitattributes" "$work/media"
wait_until "the fleet is healthy" is_healthy "${old[@]}"
start_pusher "$url"
wait_for_pushes 1
start_cloner
wait_for_traffic

say "stopping the controller and the worker"
for name in ctl-1 wrk-1; do stop "$name"; done
wait_for_traffic

say "migrating"
"${new[@]}" migrate --config "$work/trued.toml" >"$work/migrate.log" 2>&1 || fail "the migration failed"
[ -z "$next_version" ] || grep -q '^applied 1 migration' "$work/migrate.log" \
    || fail "upgrade.sql was not applied; only a debug build can stand for the next release"
"${new[@]}" migrate --check --config "$work/trued.toml" >>"$work/migrate.log" 2>&1 || fail "changes are pending"
wait_for_traffic

# The Helm chart migrates before it replaces any pod.
say "running the old version on the new schema"
for name in ctl-1 wrk-1; do start "$name" "${old[@]}"; done
restart rt-2 "${old[@]}"

say "upgrading the controller and the worker"
for name in ctl-1 wrk-1; do restart "$name" "${new[@]}"; done
# shellcheck disable=SC2016
[ -z "$next_version" ] || wait_until "the status shows the skew" status_is \
    'any(.notes[]; startswith("version skew") and endswith($next + " on ctl-1, wrk-1"))'

say "upgrading the agents"
for name in "${agents[@]}"; do
    wait_until "$name may stop" "${new[@]}" fileserver ok-to-stop "$name"
    restart "$name" "${new[@]}"
    "${new[@]}" fileserver ok-to-stop "$name" --release >/dev/null
done

say "upgrading the routers"
for name in rt-1 rt-2; do restart "$name" "${new[@]}"; done
wait_until "the status shows no skew" status_is 'all(.notes[]; startswith("version skew") | not)'
assert_contents_kept restored/new "${new[@]}"
wait_until "the fleet is healthy" is_healthy "${new[@]}"

say "moving the LFS objects to the fileservers"
move_lfs_objects "${new[@]}"
wait_for_traffic

say "losing a fileserver"
start fs-4 "${new[@]}"
kill -KILL "${pid[fs-3]}"
wait_until "fs-3 is declared lost" "${new[@]}" fileserver lost fs-3 --yes --reason test
wait_until "its replicas are replaced" is_fully_replicated
git --git-dir "$work"/fs-4/repositories/*/*/"$("${new[@]}" repo show demo -o json | jq .id).git" fsck --no-progress
wait_until "the fleet is healthy" is_healthy "${new[@]}"

transfer_lfs_objects
touch "$work/stop-cloner"
wait "$cloner" || fail "the cloner exited early"
stop_pusher
assert_no_operation_failed
assert_no_push_lost "$url"
say "pushes: $(acknowledged_pushes), clones: $(wc -l <"$work/clones"), failed: 0, lost: 0"
