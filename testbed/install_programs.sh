#!/bin/sh
# Installs the programs that some tests need, on Debian or Ubuntu. This is `make test-deps`.
#
# The tests start servers of their own, so no service is started or left enabled. No package is removed: one that
# conflicts with an installed package, as Postfix does with another mail server, is left out.
set -eu
PATH="$PATH:/usr/sbin"

missing() {
    [ -x /usr/lib/rabbitmq/bin/rabbitmq-server ] || printf ' rabbitmq-server'
    ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || command -v postgres >/dev/null || printf ' postgresql'
    while read -r program package; do
        command -v "$program" >/dev/null || printf ' %s' "$package"
    done <<PROGRAMS
amqp-publish amqp-tools
pgbouncer pgbouncer
redis-server redis-server
mariadbd mariadb-server-core
my_print_defaults mariadb-client-core
chromium-headless-shell chromium-headless-shell
chromium chromium
supervisord supervisor
systemd-analyze systemd
nginx nginx-light
postfix postfix
nagios4 nagios4-core
prometheus prometheus
PROGRAMS
}

# Lists the links by which systemd and System V init start services at boot.
boot_links() {
    find /etc/systemd/system/*.wants /etc/rc?.d -type l ! -name 'K*' 2>/dev/null | sort
}

disable_new_services() {
    boot_links | comm -13 "$enabled_before" - | while read -r link; do
        case $link in
        /etc/rc?.d/*) update-rc.d "${link##*/S??}" disable ;;
        *) rm -f "$link" ;;
        esac
    done
}

clean_up() {
    disable_new_services
    rm -f "$enabled_before" $own_policy
}

install() {
    DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-remove --no-install-recommends "$@"
}

packages=$(missing)
[ -n "$packages" ] || exit 0
if ! command -v apt-get >/dev/null; then
    echo "This system has no apt-get. Install the equivalents of these Debian packages:$packages" >&2
    exit 1
fi
if [ "$(id -u)" != 0 ]; then
    echo "Only root can install$packages. Run: sudo make test-deps" >&2
    exit 1
fi

enabled_before=$(mktemp)
boot_links >"$enabled_before"
own_policy=
trap clean_up EXIT
trap 'exit 1' HUP INT TERM
# Exit status 101 of this script forbids packages to start their services.
if [ ! -e /usr/sbin/policy-rc.d ]; then
    own_policy=/usr/sbin/policy-rc.d
    printf '#!/bin/sh\nexit 101\n' >"$own_policy"
    chmod +x "$own_policy"
fi

apt-get update --quiet
if ! install $packages; then
    for package in $packages; do
        install "$package" || true
    done
fi
packages=$(missing)
[ -z "$packages" ] || echo "These packages could not be installed, so their tests cannot run:$packages" >&2
