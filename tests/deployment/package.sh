#!/usr/bin/env bash
# Builds the Debian package, and installs, upgrades, removes and purges it in a minimal system.
# shellcheck source=tests/deployment/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
debian_root

system=$work/system
mount_debian_overlay "$system"
mount -t proc proc "$system/proc"
inside() { chroot "$system" "$@"; }

assert_present() {
    local path
    for path; do [ -s "$system$path" ] || fail "$path is missing or empty"; done
}

assert_absent() {
    local path
    for path; do
        if [ -e "$system$path" ] || [ -L "$system$path" ]; then fail "$path exists"; fi
    done
}

# Neither the builder's nor the operator's umask may hide files from the services.
umask 077
build_package
cp "$package" "$system/tmp/new.deb"

say "installing, and purging an unused installation"
inside dpkg --install /tmp/new.deb
inside dpkg --purge trued
assert_absent /usr/bin/trued /usr/share/trued /usr/share/doc/trued /etc/trued /var/lib/trued

say "installing an older version"
dpkg-deb --raw-extract "$package" "$work/older"
sed -i 's/^Version: .*/Version: 0.0.1/' "$work/older/DEBIAN/control"
echo 'SELECT 1' >"$work/older/usr/share/trued/goals/obsolete.sql"
chmod 755 "$work/older" "$work/older/DEBIAN"
dpkg-deb -Znone --build "$work/older" "$system/tmp/older.deb"
inside dpkg --install /tmp/older.deb
kept=(/etc/trued/trued.toml /var/lib/trued/fs-1/credentials.json /srv/trued/fs-1/replica)
for path in "${kept[@]}"; do install -D -m 0600 /dev/stdin "$system$path" <<<'# kept'; done
enabled=/etc/systemd/system/multi-user.target.wants
[ -z "$(find "$system/etc/systemd" -name 'trued*')" ] || fail "the package enabled a unit"
inside systemctl enable trued-serve trued-agent@fs-1

say "upgrading"
inside dpkg --install /tmp/new.deb
assert_absent /usr/share/trued/goals/obsolete.sql
assert_present "${kept[@]}" \
    /usr/lib/systemd/system/trued-{serve,agent@,router@,worker@}.service \
    /usr/share/man/man1/trued{,-fileserver-quiesce}.1.gz \
    /usr/share/bash-completion/completions/trued \
    /usr/share/fish/vendor_completions.d/trued.fish \
    /usr/share/zsh/vendor-completions/_trued \
    /usr/share/trued/{goals/replicas-suffice.sql,grafana/fleet.json,prometheus/trued.rules.yml} \
    /usr/share/doc/trued/{trued.toml,runbook/TRUED_DOWN.md}
mapfile -t guides < <(sed -n 's|^Documentation=file://||p' "$repository"/packaging/systemd/*)
assert_present "${guides[@]}"
[ -z "$(inside dpkg --verify trued)" ] || fail "files differ from their checksums"
inside bash -c '. /usr/share/bash-completion/completions/trued && complete -p trued'
for user in trued trued-controller trued-router trued-worker; do
    [ "$(inside id -gn "$user")" = trued ] || fail "$user is not in the group trued"
    inside setpriv --reuid "$user" --regid trued --clear-groups \
        sh -c 'trued --version && ls /etc/trued /var/lib/trued' >/dev/null || fail "$user lacks access"
done

say "removing and purging"
inside dpkg --remove trued
assert_absent /usr/bin/trued
[ -L "$system$enabled/trued-agent@fs-1.service" ] || fail "removal disabled a unit"
inside dpkg --purge trued
assert_absent "$enabled"/trued-{serve,agent@fs-1}.service
assert_present "${kept[@]}"
say passed
