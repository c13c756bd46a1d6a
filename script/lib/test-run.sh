# The temporary files, the database server and the reports of one run of `script/test`.
# Source this file after test-needs.sh.
# shellcheck shell=bash

# Creates the directory $scratch. It and the run's processes are removed however the script ends.
make_scratch() {
    scratch=$(mktemp -d "$(realpath "$(scratch_parent)")/trued-test.XXXXXX")
    trap clean_up EXIT
    # No trap runs after SIGKILL, so a process in a group of its own also waits for the script.
    set -m
    (tail --pid=$$ -f /dev/null && clean_up) </dev/null >/dev/null 2>&1 &
    set +m
    chmod 755 "$scratch"
    export TRUED_TEST_RUN=$scratch TMPDIR=$scratch/tmp TRUED_TEST_SKIPS=$scratch/skips
    mkdir "$TMPDIR"
}

# Prefers /dev/shm if it has 12 GiB free, because tests mistake a stalled disk for a database outage.
scratch_parent() {
    local free options
    read -r free options < <(findmnt -n -b -o AVAIL,OPTIONS /dev/shm 2>/dev/null | tail -n 1) || true
    if [ "${free:-0}" -ge $((12 << 30)) ] && [[ $options != *noexec* ]]; then
        echo "${TMPDIR:-/dev/shm}"
    else
        echo "${TMPDIR:-/tmp}"
    fi
}

clean_up() {
    trap '' INT TERM HUP
    if [ -e "$scratch/postgres/postmaster.pid" ]; then
        run_postgres pg_ctl -m immediate -t 20 stop >/dev/null 2>&1 || true
    fi
    # Every process of the run inherits TRUED_TEST_RUN.
    unset TRUED_TEST_RUN
    grep -lsxzF "TRUED_TEST_RUN=$scratch" /proc/[0-9]*/environ | while IFS=/ read -r _ _ pid _; do
        kill -KILL "$pid" 2>/dev/null
    done || true
    # libfaketime's state of a killed process would affect a process that reuses the PID.
    local path
    for path in /dev/shm/faketime_shm_* /dev/shm/sem.faketime_sem_*; do
        if [ -O "$path" ] && [ ! -e "/proc/${path##*_}" ]; then rm -f "$path"; fi
    done
    rm -rf "$scratch"
}

# Usage: run_postgres PROGRAM ARGUMENT... Runs a program of PostgreSQL, which refuses to run as root.
run_postgres() {
    local user=()
    [ "$(id -u)" -ne 0 ] || user=(runuser -u postgres --)
    (cd / && "${user[@]}" "$(postgres_programs)/$1" -D "$scratch/postgres" "${@:2}")
}

# Fails early if TRUED_TEST_POSTGRES_URL is unusable and psql is there to tell.
check_postgres() {
    command -v psql >/dev/null || return 0
    local query="SELECT current_setting('server_version_num')::int >= 150000 AND current_setting('is_superuser')::bool"
    [ "$(PGCONNECT_TIMEOUT=5 psql -wXAt -c "$query" "$TRUED_TEST_POSTGRES_URL")" = t ] \
        || die "TRUED_TEST_POSTGRES_URL must give superuser access to PostgreSQL 15 or newer"
}

# Starts a private server and exports its URL, if PostgreSQL is installed.
start_postgres() {
    postgres_programs >/dev/null || return 0
    local data=$scratch/postgres password port
    password=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
    (umask 077 && mkdir "$data" && echo "$password" >"$scratch/password")
    if [ "$(id -u)" -eq 0 ]; then chown postgres "$data" "$scratch/password"; fi
    # MD5 spares thousands of connections the key derivation of SCRAM.
    run_postgres initdb -U trued_test -E UTF8 --locale=C --no-sync --auth=md5 \
        --pwfile="$scratch/password" >/dev/null || die "initdb failed; can its user reach TMPDIR, ${scratch%/*}?"
    cat >>"$data/postgresql.conf" <<CONF
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 400
password_encryption = md5
dynamic_shared_memory_type = mmap
CONF
    for port in $(shuf -i 20000-32000 -n 5); do
        if run_postgres pg_ctl -l "$data/log" -o "-p $port" start >/dev/null 2>&1; then
            say "started a private PostgreSQL on port $port"
            export TRUED_TEST_POSTGRES_URL="postgres://trued_test:$password@127.0.0.1:$port/postgres"
            return 0
        fi
    done
    tail -n 20 "$data/log" >&2
    die "a private PostgreSQL did not start"
}

# Prints the name of each test function that follows the comment `// Runs in CI.`
tests_marked_for_ci() {
    find src tests -name '*.rs' -exec awk '
        /^ *\/\/ Runs in CI\.$/ { is_marked = 1 }
        is_marked && match($0, /fn [a-z0-9_]+/) { print substr($0, RSTART + 3, RLENGTH - 3); is_marked = 0 }
    ' {} +
}

# Runs tests with nextest if it is installed, and adds their times to $scratch/times.
run_tests() {
    command -v cargo-nextest >/dev/null || { cargo_test "$@" </dev/null; return; }
    local report=target/nextest/default/junit.xml code=0
    rm -f "$report"
    NEXTEST_TEST_THREADS=$RUST_TEST_THREADS cargo nextest run "$@" </dev/null || code=$?
    [ ! -e "$report" ] \
        || sed -nE 's/.*<testcase name="([^"]*)".* time="([0-9]+).*/\2 \1/p' "$report" >>"$scratch/times"
    return "$code"
}

report_slowest() {
    [ -s "$scratch/times" ] || return 0
    say "the slowest tests:"
    sort -rn "$scratch/times" | awk 'NR <= 10 { printf "%5d s  %s\n", $1, $2 }' >&2
}

# Runs `cargo test`. Like nextest, it names the failed tests last, and fails if no test ran.
cargo_test() {
    local log=$scratch/output code=0
    cargo test --no-fail-fast "$@" --quiet | tee "$log" || code=$?
    grep -a -- '--- FAILED$' "$log" || true
    [ "$code" -eq 0 ] || return "$code"
    grep -aqE '^test result: ok. [1-9]|: test$' "$log" || die "no test ran. Check the filter; some tests need --all"
}

# Usage: skip CHECK REASON. Records a skip as the tests do.
skip() { printf '%s\t%s\n' "$2" "$1" >>"$TRUED_TEST_SKIPS"; }

# Enforces deny.toml.
check_dependencies() {
    command -v cargo-deny >/dev/null || { skip "cargo deny" "cargo-deny is not installed" && return; }
    local checks=(bans licenses sources)
    if timeout 120 cargo deny fetch db </dev/null >/dev/null 2>&1; then
        checks+=(advisories)
    else
        skip "cargo deny check advisories" "RustSec's database cannot be downloaded"
    fi
    cargo deny --locked --all-features check --allow duplicate "${checks[@]}" </dev/null
}

# Builds the documentation and checks its links.
check_book() {
    command -v mdbook >/dev/null || { skip script/docs "mdbook is not installed" && return; }
    script/docs
}

# Lists the skips by reason. If TRUED_TEST_EXPECTED_SKIPS is set, exits with an error unless every
# reason matches that extended regular expression.
report_skips() {
    local list=${CARGO_TARGET_DIR:-target}/skipped-tests.txt
    rm -f "$list"
    [ -s "$TRUED_TEST_SKIPS" ] || return 0
    sort -u "$TRUED_TEST_SKIPS" >"$list"
    say "these tests count as passed, but were skipped in whole or in part:"
    awk -F '\t' -v list="$list" '
        NR == FNR { total[$1]++; next }
        !shown[$1]++ { print "  " $1 " (" total[$1] ")" }
        shown[$1] <= 5 { print "      " $2 }
        shown[$1] == 6 { print "      ... the rest are in " list }
    ' "$list" "$list" >&2
    local reason
    while read -r reason; do
        [[ $reason =~ ${TRUED_TEST_EXPECTED_SKIPS:-.} ]] || die "unexpected skip: $reason"
    done < <(cut -f 1 "$list")
}
