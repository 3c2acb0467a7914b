#!/bin/sh
# Installs what some tests need besides Python (RabbitMQ, AMQP tools, PostgreSQL, PgBouncer, MariaDB, Chromium, programs
# of operations), where they are missing and this is root on Debian or Ubuntu. Elsewhere, and with --only-say, it says
# in one line what will not be tested. With CI=true a broker or a PostgreSQL that is still missing is a failure.
set -eu

missing() {
    [ -x /usr/lib/rabbitmq/bin/rabbitmq-server ] || printf ' rabbitmq-server'
    command -v amqp-publish >/dev/null || printf ' amqp-tools'
    ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || command -v postgres >/dev/null || printf ' postgresql'
    PATH="$PATH:/usr/sbin" command -v pgbouncer >/dev/null || printf ' pgbouncer'
    # Without the packages that would make a service of it.
    PATH="$PATH:/usr/sbin" command -v mariadbd >/dev/null || printf ' mariadb-server-core'
    command -v my_print_defaults >/dev/null || printf ' mariadb-client-core'
    command -v chromium-headless-shell >/dev/null || printf ' chromium-headless-shell'
    command -v chromium >/dev/null || printf ' chromium' # the headless shell shows no notifications
    command -v supervisord >/dev/null || printf ' supervisor'
    command -v systemd-analyze >/dev/null || printf ' systemd'
    PATH="$PATH:/usr/sbin" command -v nginx >/dev/null || printf ' nginx-light'
    PATH="$PATH:/usr/sbin" command -v postfix >/dev/null || printf ' postfix'
    command -v nagios4 >/dev/null || printf ' nagios4-core'
    command -v prometheus >/dev/null || printf ' prometheus'
}

packages=$(missing)
if [ -n "$packages" ] && [ "${1-}" != --only-say ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    echo "installing$packages" >&2
    # The tests start servers of their own: a policy of 101 keeps the package from starting a server for the machine.
    policy=/usr/sbin/policy-rc.d
    if [ ! -e "$policy" ]; then
        trap 'rm -f "$policy"' EXIT
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod +x "$policy"
    fi
    export DEBIAN_FRONTEND=noninteractive
    # What apt-get could not install is missing still, and reported below.
    { apt-get update -qq && apt-get install -qq --no-install-recommends $packages; } >/dev/null || true
    packages=$(missing)
fi

[ -n "$packages" ] || exit 0
echo "########## NOT TESTED, BECAUSE NOT INSTALLED:$packages (as root: apt-get install$packages) ##########" >&2
case "${CI-}$packages" in true*rabbitmq-server* | true*postgresql*) exit 1 ;; esac
