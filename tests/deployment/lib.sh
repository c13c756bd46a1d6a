# Functions that the deployment tests share. Source this file. It sets:
#
#   repository   the root of the checkout
#   target       Cargo's target directory, for caches
#   trued        the binary under test, from TRUED_TEST_PROGRAM
#   work         an empty directory on disk
#
# When the test ends, even by SIGKILL, the `at_exit` commands run, the processes that it started are
# killed, and `work` is unmounted and deleted. Do not set an EXIT trap.
# shellcheck shell=bash
set -euo pipefail
export LC_ALL=C.UTF-8 PATH=$PATH:/usr/sbin:/sbin

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }

fail() {
    say "FAILED: $*"
    exit 1
}

# Reports that the test cannot run on this machine. The reason is the last line of the output.
skip() {
    printf '%s\n' "$*" >&2
    exit 77
}

# Usage: need PROGRAM...
need() {
    local program
    for program; do
        command -v "$program" >/dev/null || skip "$program is not installed"
    done
}

need_root() {
    [ "$(id -u)" -eq 0 ] || skip "needs root"
    unshare --mount --net true 2>/dev/null || skip "needs mount and network namespaces"
}

# Usage: wait_until DESCRIPTION COMMAND...
# Repeats the command until it succeeds. Fails with its last output after WAIT_SECONDS (300).
wait_until() {
    local description=$1 deadline=$((SECONDS + ${WAIT_SECONDS:-300})) output=$work/wait.$BASHPID
    shift
    until "$@" >"$output" 2>&1; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            tail -n 40 "$output" >&2
            fail "timed out waiting until $description"
        fi
        sleep 0.5
    done
}

# Prints a loopback port on which nothing listens, below the range of outgoing connections.
free_port() {
    local port
    while port=$((20000 + SRANDOM % 12000)); do
        if ! (exec 8<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null && mkdir "$work/port.$port" 2>/dev/null; then
            printf '%s\n' "$port"
            return 0
        fi
    done
}

# --- cleaning up --------------------------------------------------------------------

# Usage: at_exit COMMAND...
# Commands run in reverse order, in a new shell. It has the test's functions, but of its variables
# only `work`, so pass the others as arguments.
at_exit() {
    declare -f >"$work/exit-functions"
    printf '%s\n' "${*@Q}" >>"$work/exit-commands"
}

# Usage: on_failure COMMAND...
# Runs the command before cleaning up if the test fails, for example to print logs.
on_failure() { failure_commands+=("${*@Q}"); }

clean_up() {
    local path
    if [ -e "$work/exit-commands" ]; then
        { cat "$work/exit-functions"; tac "$work/exit-commands"; } >"$work/exit"
        timeout 120 env "work=$work" bash "$work/exit" </dev/null >/dev/null 2>&1
    fi
    # A process may start another while the list is read.
    for _ in 1 2 3; do
        grep -lsxzF "TRUED_TEST_WORK=$work" /proc/[0-9]*/environ | cut -d / -f 3 | xargs -r kill -KILL
    done
    findmnt --raw --noheadings --output TARGET | sort -r | while read -r path; do
        if [[ $path == "$work"/* ]]; then umount --lazy "$path"; fi
    done
    rm -rf --one-file-system "$work" || { sleep 2 && rm -rf --one-file-system "$work"; }
}

finish() {
    local code=$? last=$BASH_COMMAND command jobs
    set +e
    trap '' INT TERM HUP
    if [ "$code" -ne 0 ] && [ "$code" -ne 77 ]; then
        for command in "${failure_commands[@]}"; do (eval "$command") >&2; done
        # `set -e` ends a test without a message.
        [[ $last == exit* ]] || say "FAILED: $last exited with $code"
    fi
    # Subshells lack the mark in their environment. Without `disown`, the shell reports each death.
    jobs=$(jobs -p)
    disown -a
    xargs -r kill -KILL <<<"$jobs" 2>/dev/null
    # Unexported, so that the programs that clean up are not killed too.
    export -n TRUED_TEST_WORK
    clean_up 2>/dev/null
    exit "$code"
}

# --- pushes -------------------------------------------------------------------------

# Usage: start_pusher URL [PREFIX...]
# Pushes one commit after another to `main`, until `stop_pusher`. PREFIX, such as `nsenter ...`, runs
# the Git commands that use the network. `$work/acknowledged` lists the acknowledged commits,
# `$work/failed` the others, and `$work/pusher.log` has their errors.
start_pusher() {
    local url=$1 commit
    shift
    rm -f "$work/stop-pusher"
    touch "$work/acknowledged" "$work/failed"
    git init --quiet --initial-branch main "$work/pusher"
    until [ -e "$work/stop-pusher" ]; do
        printf '%s\n' "$SRANDOM" >"$work/pusher/file"
        git -C "$work/pusher" add file
        git -C "$work/pusher" commit --quiet --message 'Change the file'
        commit=$(git -C "$work/pusher" rev-parse HEAD)
        if timeout 120 "$@" git -C "$work/pusher" push --quiet "$url" main 2>>"$work/pusher.log"; then
            printf '%s\n' "$commit" >>"$work/acknowledged"
        else
            printf '%s\n' "$commit" >>"$work/failed"
        fi
        sleep 0.2
    done &
    pusher=$!
}

stop_pusher() {
    touch "$work/stop-pusher"
    wait "$pusher" || fail "the pusher exited early"
}

acknowledged_pushes() { wc -l <"$work/acknowledged"; }

failed_pushes() { wc -l <"$work/failed"; }

has_acknowledged() { [ "$(acknowledged_pushes)" -ge "$1" ]; }

# Usage: wait_for_pushes COUNT. Waits until that many more pushes are acknowledged.
wait_for_pushes() {
    wait_until "$1 more pushes are acknowledged" has_acknowledged $(($(acknowledged_pushes) + $1))
}

assert_no_push_failed() {
    [ "$(failed_pushes)" -eq 0 ] || fail "$(failed_pushes) pushes failed: $(tail -n 20 "$work/pusher.log")"
}

# Usage: assert_no_push_lost URL [PREFIX...]. Checks that a clone has every acknowledged commit.
assert_no_push_lost() {
    local url=$1 lost
    shift
    has_acknowledged 1 || fail "no push was acknowledged"
    rm -rf "$work/clone.git"
    "$@" git clone --quiet --bare "$url" "$work/clone.git" || fail "the clone failed"
    git -C "$work/clone.git" rev-list main | sort >"$work/cloned"
    lost=$(sort "$work/acknowledged" | comm -23 - "$work/cloned")
    [ -z "$lost" ] || fail "acknowledged commits are missing: $lost"
}

# --- a Debian system ----------------------------------------------------------------

# Usage: debian_root. Sets `debian_root` to a minimal system of this machine's Debian release, with
# git, systemd and ca-certificates. Tests share it, so copy it or mount an overlay.
debian_root() {
    need_root
    need apt-get debootstrap flock
    local release mirror
    # shellcheck source=/dev/null
    release=$(. /etc/os-release && printf '%s' "${VERSION_CODENAME:-}")
    debian_root=$target/debian-root/$release
    [ ! -d "$debian_root" ] || return 0
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $release" | sed -n 1p)
    [ -n "$mirror" ] || skip "apt has no Debian mirror"
    mkdir -p "$target/debian-root"
    (
        flock 9
        [ ! -d "$debian_root" ] || exit 0
        say "building a Debian root; later runs reuse it"
        rm -rf --one-file-system "$debian_root.new"
        # The namespace takes debootstrap's mounts with it, even if the test is killed.
        unshare --mount debootstrap --variant=minbase --include=git,systemd,dbus,ca-certificates,netbase \
            "$release" "$debian_root.new" "$mirror" >"$work/debootstrap.log" 2>&1 || exit
        rm -f "$debian_root.new"/var/cache/apt/archives/*.deb
        mv -T "$debian_root.new" "$debian_root"
    ) 9>"$target/debian-root/lock" || fail "debootstrap failed: $(tail -n 20 "$work/debootstrap.log")"
}

# Usage: mount_debian_overlay DIRECTORY. Mounts a writable copy of `debian_root` below `work`.
mount_debian_overlay() {
    mkdir -p "$1" "$1.upper" "$1.scratch"
    mount -t overlay overlay -o "lowerdir=$debian_root,upperdir=$1.upper,workdir=$1.scratch" "$1" \
        || skip "cannot mount an overlay filesystem"
}

# Sets `package` to a Debian package of the binary under test. Compression would only cost time.
build_package() {
    need dpkg-deb dpkg-shlibdeps strip
    # shellcheck disable=SC2034
    package=$(PROGRAM=$trued DPKG_DEB_COMPRESSOR_TYPE=none "$repository/script/package" "$work")
}

# --- the start of every test --------------------------------------------------------

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
target=$(cd "$repository" && realpath -m "${CARGO_TARGET_DIR:-target}")
# shellcheck disable=SC2034
trued=$(realpath -m "${TRUED_TEST_PROGRAM:-$target/debug/trued}")
failure_commands=()

# TMPDIR may be in memory. Servers that run as other users must be able to enter the directory.
work=$(mktemp -d /var/tmp/trued-deployment.XXXXXX)
chmod 755 "$work"
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
trap 'exit 129' HUP
# Cleans up after SIGKILL. It has its own session and lacks the mark by which `script/test` finds
# leftovers, so it outlives both.
work=$work setsid --fork env -u TRUED_TEST_RUN -u TRUED_TEST_WORK bash -c "$(declare -f clean_up)
    while [ -d \"\$work\" ] && kill -0 $$; do sleep 1; done
    [ ! -d \"\$work\" ] || clean_up" </dev/null >/dev/null 2>&1
# Marks the processes of this test.
export TRUED_TEST_WORK=$work

export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 GIT_TERMINAL_PROMPT=0
export GIT_AUTHOR_NAME=Test GIT_AUTHOR_EMAIL=test@example.com
export GIT_COMMITTER_NAME=Test GIT_COMMITTER_EMAIL=test@example.com
