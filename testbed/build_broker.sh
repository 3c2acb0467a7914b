#!/bin/sh
# build_broker.sh SUITE FOLDER installs that Debian suite with its RabbitMQ into the folder, unless it is already there.
# It uses the same mirror as apt, and takes 400 MB and a minute. It needs root on Debian, because debootstrap creates
# device files, and testbed/rabbit.py mounts the folder to start the server.
set -eu
suite=$1 root=$2

print_version() {
    [ -x "$root/usr/lib/rabbitmq/bin/rabbitmq-server" ] || return 1
    sed -n '/^Package: rabbitmq-server$/,/^$/s/^Version: /RabbitMQ /p' "$root/var/lib/dpkg/status"
}
! print_version || exit 0

if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "########## CANNOT BUILD RABBITMQ OF DEBIAN $suite: this needs root on Debian ##########" >&2
    exit 1
fi
command -v debootstrap >/dev/null || {
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends debootstrap
} >/dev/null

mirror=$(apt-get indextargets --format '$(SITE)' 'Created-By: Packages' | grep '/debian/*$' | head -n 1)
if [ -z "$mirror" ]; then
    echo "########## CANNOT BUILD RABBITMQ OF DEBIAN $suite: apt on this machine uses no mirror of Debian ##########" >&2
    exit 1
fi
eval "$(apt-config shell http_proxy Acquire::http::Proxy)"
[ -z "${http_proxy-}" ] || export http_proxy

# If debootstrap does not know the suite, use the script of another. They are all links to one file.
script=/usr/share/debootstrap/scripts/$suite
[ -e "$script" ] || script=/usr/share/debootstrap/scripts/trixie
[ -e "$script" ] || script=/usr/share/debootstrap/scripts/sid

echo "building Debian $suite with its RabbitMQ in $root (a minute; log beside it)" >&2
mkdir -p "$(dirname "$root")"
rm -rf "$root.making"
# A private mount namespace ensures that nothing stays mounted after a failure.
timeout 600 unshare --mount --propagation private debootstrap --variant=minbase \
    --include=ca-certificates,procps,rabbitmq-server "$suite" "$root.making" "$mirror" "$script" >"$root.log" 2>&1 || {
    tail -n 5 "$root.log" >&2
    echo "########## CANNOT BUILD RABBITMQ OF DEBIAN $suite: see $root.log ##########" >&2
    exit 1
}
rm -rf "$root.making/var/cache/apt/archives"
echo '127.0.0.1 localhost' >"$root.making/etc/hosts" # RabbitMQ 4.3 does not start without this entry.
mv "$root.making" "$root"
print_version
