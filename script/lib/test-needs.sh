# What each tier of `script/test` needs. Source this file after needs.sh.
# shellcheck shell=bash

# Usage: provide_for_tests default|ci|all|full. Installs what it can. Tests report what stays missing.
provide_for_tests() {
    local tier=$1 missing=()
    want openssl openssl
    # In the larger tiers, some tests start their own server.
    if [ -z "${TRUED_TEST_POSTGRES_URL:-}" ] || [ "$tier" != default ]; then
        postgres_programs >/dev/null || missing+=(postgresql)
    fi
    if [ "$tier" != default ]; then want_for_ci; fi
    if [[ $tier == all || $tier == full ]]; then want_for_ignored; fi
    if [ "$tier" = full ]; then want_for_full; fi
    [ "${#missing[@]}" -eq 0 ] || install_packages "${missing[@]}" || say "continuing without them"
    [ "$tier" != default ] || return 0
    hash openssl pgrep python3 script ${TRUED_TEST_POSTGRES_URL:+psql} || die "the end-to-end tests need these programs"

    # Independent clients of Git and of the content API, pinned to keep results reproducible.
    local common=(urllib3==2.8.1 typing_extensions==4.16.0)
    local validator=jsonschema_rs==0.60.3
    from_pypi PyGithub==2.11.0 PyJWT==2.15.1 cryptography==51.0.1 requests==2.34.2 "${common[@]}"
    [ "$tier" != ci ] || return 0
    from_pypi dulwich==1.2.22 "${common[@]}"
    from_pypi github3.py==4.0.1 python-dateutil==4.0.0 uritemplate==4.2.0 PyJWT==2.15.1 cryptography==51.0.1 \
        requests==2.34.2 "${common[@]}"
    from_pypi openapi-python-client==0.29.1 pydantic==2.14.4 "${common[@]}"
    # githubkit allows hishel 2.0.0, but cannot import it.
    from_pypi githubkit==0.16.1 githubkit-schemas==26.10.21 githubkit-schemas-2026-03-10==26.10.21 \
        hishel==1.4.0 httpx==0.29.0 pydantic==2.14.4 "${common[@]}"
    from_pypi "$validator"
    from_npm @octokit/rest@22.0.1 @octokit/core@7.0.8 @octokit/request@10.0.19 @octokit/endpoint@11.0.6 \
        @octokit/openapi@24.0.0 isomorphic-git@1.45.16 @isomorphic-git/lightning-fs@4.10.3 buffer@6.0.3 \
        @modelcontextprotocol/server-github@2025.4.8
    from_conda gitea gitea
    [ "$tier" = full ] || return 0

    from_pypi schemathesis==4.32.5 hypothesis==6.177.3 "$validator" "${common[@]}"
    # Debian 12's Patroni is too old, but provides the dependencies.
    from_pypi patroni==4.1.6 --no-deps
    command -v weed >/dev/null || from_conda minio minio-server
    from_conda helm kubernetes-helm
    from_conda kubectl kubernetes-client
    from_conda kube-apiserver kubernetes-server
    from_conda etcd etcd
    from_conda docker-compose docker-compose
    from_conda actionlint actionlint
    from_conda cargo-deny cargo-deny
    from_conda mdbook mdbook=0.5.2

    # tests/it/versions.rs compares these with the supported versions.
    provide_version OLDEST_GIT git=2.39 /usr/bin/git
    provide_version OLDEST_POSTGRES postgresql=15 /usr/lib/postgresql/15/bin/postgres
    provide_version NEWEST_GIT git
    provide_version NEWEST_POSTGRES postgresql
}

# Usage: provide_version NAME PACKAGE[=VERSION] [PROGRAM]. Exports a `bin` directory as
# TRUED_TEST_NAME, unless that is set: the program's, if it has that version, or else conda-forge's.
provide_version() {
    # PostgreSQL does not run as root, and its user cannot reach a checkout in root's home.
    local downloads=$downloads
    [ "$(id -u)" -ne 0 ] || downloads=/var/cache/trued-test
    local variable=TRUED_TEST_$1 place=$downloads/${2/=/-}
    [ -z "${!variable:-}" ] || return 0
    if [ -x "${3:-}" ] && [[ $("$3" --version) == *" ${2#*=}."* ]]; then
        export "$variable=${3%/*}"
        return 0
    fi
    download "$place" micromamba create --quiet --yes --prefix "$place" --channel conda-forge "$2"
    [ ! -e "$place.complete" ] || export "$variable=$place/bin"
}

want_for_ci() {
    want chromium chromium
    want chromedriver chromium-driver
    want curl curl
    want faketime faketime
    want git-lfs git-lfs
    want ip iproute2
    want pgrep procps
    want promtool prometheus
    want redis-server redis-server
    want rg ripgrep
    want script bsdutils
    want ssh openssh-client
    want strace strace
    python3 -m pip --version >/dev/null 2>&1 || missing+=(python3-pip)
}

want_for_ignored() {
    want pgbouncer pgbouncer
    want systemd-analyze systemd
    /usr/bin/python3 -c 'import pygit2' 2>/dev/null || missing+=(python3-pygit2)
    # Debian 12's Node.js is too old for Octokit.
    grep -qs '^12\.' /etc/debian_version || want npm nodejs npm
}

want_for_full() {
    want debootstrap debootstrap
    want dpkg-shlibdeps dpkg-dev
    want haproxy haproxy
    want jq jq
    want patroni patroni python3-etcd python3-idna etcd-server
    want podman podman crun netavark aardvark-dns catatonit iptables
    want shellcheck shellcheck
    want systemd-nspawn systemd-container
    want xfs_io xfsprogs
}

# Prints the directory of the newest PostgreSQL server. Fails if there is none of version 15 or later.
postgres_programs() {
    local directory
    for directory in /usr/lib/postgresql/*/bin /usr/pgsql-*/bin "$(pg_config --bindir 2>/dev/null)"; do
        [ -x "$directory/initdb" ] || continue
        echo "$("$directory/postgres" --version | sed -E 's/[^0-9]*([0-9]+).*/\1/') $directory"
    done | sort -n | awk '$1 >= 15 { best = $2 } END { print best; exit best == "" }'
}

downloads=$(realpath -m "${CARGO_TARGET_DIR:-target}")/downloads

# Usage: download DIRECTORY COMMAND... Runs a command that fills the directory, unless it has before.
download() {
    local place=$1
    shift
    mkdir -p "$downloads"
    (
        flock 9
        [ ! -e "$place.complete" ] || exit 0
        say "downloading ${place##*/} into $downloads"
        rm -rf "$place"
        timeout --foreground 300 "$@" </dev/null >&2 && touch "$place.complete"
    ) 9>"$place.lock" || say "continuing without ${place##*/}"
}

from_pypi() {
    local place=$downloads/${1/==/-}
    download "$place" env PIP_ROOT_USER_ACTION=ignore python3 -m pip --disable-pip-version-check \
        install --quiet --no-warn-conflicts --only-binary :all: --target "$place" "$@"
    export PYTHONPATH=$place${PYTHONPATH:+:$PYTHONPATH} PATH=$place/bin:$PATH
}

from_npm() {
    node -e 'process.exit(parseInt(process.versions.node) >= 20 ? 0 : 1)' 2>/dev/null || return 0
    # Any change to the list selects a new directory.
    local place
    place=$downloads/npm-$(cksum <<<"$*" | cut -d ' ' -f 1)
    download "$place" npm install --prefix "$place" --loglevel error --ignore-scripts \
        --no-package-lock --no-audit --no-fund "$@"
    export TRUED_TEST_NODE_PREFIX=$place
}

# Usage: from_conda PROGRAM PACKAGE
from_conda() {
    if command -v "$1" >/dev/null; then return 0; fi
    local place=$downloads/${2/=/-}
    download "$place" micromamba create --quiet --yes --prefix "$place" --channel conda-forge "$2"
    export PATH=$PATH:$place/bin
}
