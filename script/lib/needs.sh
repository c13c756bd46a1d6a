# Prerequisite checks and the build, shared by the scripts. Source this file.
# shellcheck shell=bash

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }

die() {
    say "$*"
    exit 2
}

# Ctrl-C ends the script once its current command has ended, even if that command handles the signal.
trap 'exit 130' INT

no_services=$(realpath "$(dirname "${BASH_SOURCE[0]}")/no-services")

# Usage: want PROGRAM PACKAGE... Adds the packages to the caller's `missing` if the program is absent.
want() { command -v "$1" >/dev/null || missing+=("${@:2}"); }

# Installs Debian packages without enabling or starting their services. Without root, prints the
# command and fails.
install_packages() {
    if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
        say "packages are missing. On Debian: sudo apt-get install $*"
        return 2
    fi
    say "installing with apt-get, without enabling any service: $*"
    local install=(apt-get install -y -qq --no-install-recommends --no-remove --no-upgrade
        -o Dpkg::Options::=--force-confold -o "DPkg::Path=$no_services:/usr/sbin:/usr/bin:/sbin:/bin")
    { apt-get update -qq && "${install[@]}" --download-only "$@"; } >&2 || return 2
    # Ctrl-C waits for this step, because whoever resumed an interrupted dpkg would enable the services.
    local log
    log=$(DEBIAN_FRONTEND=noninteractive exec setsid --wait "${install[@]}" "$@" </dev/null 2>&1) \
        || { say "apt-get failed: $log" && return 2; }
}

git_is_new_enough() {
    local version major minor
    version=$(git --version 2>/dev/null | awk '{print $3}') || return 1
    IFS=. read -r major minor _ <<<"$version"
    [ "${major:-0}" -gt 2 ] 2>/dev/null || { [ "${major:-0}" -eq 2 ] && [ "${minor:-0}" -ge 39 ]; } 2>/dev/null
}

# Requires git 2.39 or newer, a C compiler (SQLite is built from source) and cargo. Also installs
# the parts of a standard Debian system that a minimal one lacks.
need_tools() {
    [ -e /proc/self/exe ] || die "/proc is not mounted. In a chroot, mount /proc and /dev first"
    # dpkg, runuser and pgbouncer need these directories, which su and chroot may omit.
    PATH=$PATH:/usr/sbin:/sbin
    # With a locale that is not installed, bash and perl print warnings.
    if [ -n "$(locale 2>&1 >/dev/null)" ]; then export LC_ALL=C.UTF-8; fi
    local missing=()
    want git git
    want cc gcc
    if [ -e /etc/debian_version ]; then
        [ -e /usr/include/stdio.h ] || missing+=(libc6-dev)
        # cargo downloads over HTTPS.
        [ -e /etc/ssl/certs/ca-certificates.crt ] || missing+=(ca-certificates)
        # netbase creates /etc/hosts.
        getent hosts localhost >/dev/null || missing+=(netbase)
    fi
    [ "${#missing[@]}" -eq 0 ] || install_packages "${missing[@]}" || exit
    git_is_new_enough || die "git 2.39 or newer is required; found $(git --version)"
    # A shell opened before rustup was installed does not have cargo on its PATH.
    command -v cargo >/dev/null || PATH=$PATH:${CARGO_HOME:-~/.cargo}/bin
    command -v cargo >/dev/null \
        || die "cargo is missing. Install Rust with rustup (https://rustup.rs), then retry"
    # Unlike rustup, a distribution's cargo ignores rust-toolchain.toml and may be too old.
    local version minor
    version=$(cargo --version | awk '{print $2}') || die "failed to run cargo; see the error above"
    IFS=. read -r _ minor _ <<<"$version"
    [ "${minor:-0}" -ge 95 ] 2>/dev/null \
        || die "cargo $version is too old; 1.95 is required. Install Rust with rustup (https://rustup.rs)"
}

# Incremental data slows down a first build. Keep it only for developers who already have some.
skip_incremental_data() {
    [ -n "$(ls -A "${CARGO_TARGET_DIR:-target}/debug/incremental" 2>/dev/null)" ] \
        || export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
}

# Usage: build_trued [--release]. Builds the binary and prints its path. Run it in the checkout.
build_trued() {
    local directory=debug
    # `--workspace` selects the features that the tests use, so that `script/test` reuses this build.
    local options=(--workspace)
    if [ "${1:-}" = --release ]; then
        directory=release options=(--release)
    fi
    say "building; the first build takes several minutes"
    skip_incremental_data
    cargo build --locked --bin trued "${options[@]}" >&2 || return
    realpath "${CARGO_TARGET_DIR:-target}/$directory/trued"
}
