"""The faults that can be staged on the shop.

A fault is a generator. It causes something, and yields what must then be reported. When it is resumed for the last
time, it mends the fault as an operator would."""

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct

from postroom.base.wire.message import Message, new_id
from soaks.apps.night_shop.world import BAD_RELEASE
from testbed.scene import until
from testbed.waiting import TIMEOUT

from .shop import DISK_SIZE, RELEASE, Shop


class Expected(Struct, frozen=True):
    """What must be reported. ``subject`` and ``state`` begin those of the problem, and ``cause`` is a regular
    expression for its description. If the description must not name something, ``wrong`` matches that. ``common``
    has regular expressions for the alert's fields of that name, and no other place may be blamed. The program
    ``restart`` is restarted after the alert, and the problem must outlast that."""

    subject: str
    state: str
    cause: str
    wrong: str = "$^"
    worsens: bool = False  # another step follows
    common: dict[str, str] = {}
    restart: str | None = None


class Unavailable(Exception):
    """The fault cannot be staged on this machine."""


Fault = Callable[[Shop], Iterator[Expected]]

FAULTS: dict[str, Fault] = {}
ALONE = ("refused-writes",)
"""The faults that hide all others."""


def fault(function: Fault) -> Fault:
    FAULTS[function.__name__.replace("_", "-")] = function
    return function


@fault
def failing_share(shop: Shop) -> Iterator[Expected]:
    """The payment service fails two calls of five."""
    with shop.condition("payment service fails"):
        yield Expected("payments", "often-failing", "PaymentError: HTTP 503")


@fault
def more_events(shop: Shop) -> Iterator[Expected]:
    """Customers upload three times as many pictures as the worker can resize."""
    with shop.condition("uploads surge"):
        yield Expected("thumbnails", "backlog", "More jobs|too many jobs", wrong="slower")
    shop.broker.purge("thumbnails")


@fault
def slower_events(shop: Shop) -> Iterator[Expected]:
    """The tax service takes two seconds for each invoice."""
    with shop.condition("tax service is slow"):
        yield Expected("invoices", "backlog", "slower", wrong="More jobs|too many jobs")


@fault
def flooding_key(shop: Shop) -> Iterator[Expected]:
    """One customer asks for 1,500 exports."""
    shop.python(_EXPORTS)
    yield Expected("exports", "backlog", "is flooding the queue|waiting, and may")
    shop.broker.purge("exports")


@fault
def late_schedule(shop: Shop) -> Iterator[Expected]:
    """The periodic stock count hangs, because the warehouse does not answer."""
    with shop.condition("warehouse hangs"):
        yield Expected("stock", "schedule-late", "late. An earlier job is still running")


@fault
def broken_schedule(shop: Shop) -> Iterator[Expected]:
    """A data migration has given a schedule in the database a payload of the wrong type."""
    shop.server.execute("""UPDATE postroom_schedule SET payload = '"everybody"'""", "shop")
    yield Expected("schedule Digest", "schedule-broken", "WrongPayload")
    shop.server.execute("UPDATE postroom_schedule SET payload = '7'", "shop")


@fault
def waiting_flows(shop: Shop) -> Iterator[Expected]:
    """The payment service's confirmations, which usually take three seconds, do not arrive."""
    with shop.condition("payments are not confirmed"):
        yield Expected("orders", "flows-waiting", "the notification paid")


@fault
def old_pause(shop: Shop) -> Iterator[Expected]:
    """Somebody pauses the newsletters and forgets it."""
    shop.manage("postroom", "pause", "newsletters", "--reason", "wrong prices in the template")
    yield Expected("newsletters", "old-pause", "wrong prices in the template")
    shop.broker.resume("newsletters")


@fault
def memory_growth(shop: Shop) -> Iterator[Expected]:
    """The search index keeps 600 kB of each event, up to 360 MB."""
    with shop.condition("index leaks"):
        yield Expected("", "memory-grows", r"grows by .* while it runs jobs of (\w+ or ){0,2}search_index")


@fault
def full_disk(shop: Shop) -> Iterator[Expected]:
    """Files that nobody deletes fill 95 % of a consumer's temporary folder, which is a file system of 64 MiB."""
    if not shop.has_own_disk:
        raise Unavailable("this user cannot mount a file system with unshare")
    file = Path(f"/proc/{shop.programs['workers'].pid}/root{shop.disk}/old-uploads")
    file.write_bytes(bytes(DISK_SIZE * 95 // 100))
    yield Expected("disk", "disk-full", f"free on the disk of {shop.disk}")
    file.unlink(missing_ok=True)


@fault
def open_atomic(shop: Shop) -> Iterator[Expected]:
    """Somebody has opened ``atomic()`` in Django's shell, created an order, and gone home."""
    shop.start("shell", "-m", "django", "shell", "-c", _ATOMIC, PGAPPNAME="shop-shell")
    yield Expected("database session", "open-transaction", "not delivered.*shop-shell.*Last query")
    shop.stop("shell")


@fault
def live_server_down(shop: Shop) -> Iterator[Expected]:
    """The live server is killed."""
    shop.programs["live"].kill()
    yield Expected("live server", "no-live-server", "no live events")
    shop.start("live")


@fault
def cut_off_job(shop: Shop) -> Iterator[Expected]:
    """A report takes longer than the time between two deploys."""

    def has_run_a_while() -> bool:
        reports = shop.broker.reports({"reports": 1}, 2)
        return any(each.seconds > 5 for report in reports for each in report.running)

    with shop.condition("reports take long"):
        for _ in range(2):
            until(has_run_a_while, TIMEOUT, 2)
            shop.deploy("reports")
        yield Expected("reports", "cut-off", "grace")


@fault
def dead_letters(shop: Shop) -> Iterator[Expected]:
    """Two mails are refused, then forty more, and then one fails for another reason."""

    def mail(*addresses: str) -> None:
        messages = [Message(new_id(), json.dumps(each).encode(), {}, time.time()) for each in addresses]
        shop.broker.publish("mails", messages, 0, TIMEOUT)

    mail("ada@example.invalid", "bob@example.invalid")
    yield Expected("mails", "dead-letters", "MailRefused: .*no such mailbox", worsens=True)
    mail(*(f"customer{number}@example.invalid" for number in range(40)))
    yield Expected("mails", "dead-letters", r"[2-4]\d dead letters", worsens=True)
    mail("nobody")
    yield Expected("mails", "dead-letters", "ValueError: the address has no domain")
    shop.broker.purge_dead("mails")


@fault
def failing_job(shop: Shop) -> Iterator[Expected]:
    """The ledger's token is revoked, so each call of post_to_ledger fails. Then only its retries are left."""
    with shop.condition("ledger's token is revoked"):
        until(lambda: (shop.broker.figures("post_to_ledger").delayed or 0) >= 3, TIMEOUT, 1)
        with shop.condition("books are closed"):
            yield Expected("post_to_ledger", "failing", "PermissionError", restart="jobs")


@fault
def failing_neighbour(shop: Shop) -> Iterator[Expected]:
    """The CRM refuses each call of update_company, while the other job of its queue succeeds."""
    with shop.condition("companies have a new field"):
        common = {"name": "update_company"}
        yield Expected("crm", "often-failing", "update_company", "update_contact", common=common, restart="jobs")


@fault
def caught_step(shop: Shop) -> Iterator[Expected]:
    """The step book_courier fails in each rental. The flow catches that, and refunds the deposit."""
    with shop.condition("courier refuses"):
        common = {"step": "book_courier"}
        yield Expected("rentals", "often-failing", "step book_courier", common=common, restart="jobs")


@fault
def dead_flows(shop: Shop) -> Iterator[Expected]:
    """A template is missing, so each return becomes a dead letter in the step write_credit_note."""
    with shop.condition("template is missing"):
        cause, common = "write_credit_note.*FileNotFoundError", {"step": "write_credit_note"}
        yield Expected("returns", "dead-letters", cause, common=common, restart="jobs")
    time.sleep(15)  # an attempt that has just failed may not be a dead letter yet
    shop.broker.purge_dead("returns")


@fault
def occupied_pool(shop: Shop) -> Iterator[Expected]:
    """Calls of fetch_catalog hang in all threads of a pool, so that send_receipt cannot run."""
    with shop.condition("supplier hangs"):
        cause, common = "occupied by 2 jobs of fetch_catalog", {"occupied_by": "fetch_catalog"}
        yield Expected("send_receipt", "", cause, common=common, restart="pool")


@fault
def flooding_job(shop: Shop) -> Iterator[Expected]:
    """A price change enqueues 1,800 calls of notify_of_price, which delay the other job of their queue."""
    shop.python(_PRICES)
    common = {"name": "notify_of_price"}
    yield Expected(
        "notices", "backlog", "notify_of_price", r"slower|workers? instead of", common=common, restart="jobs"
    )
    shop.broker.purge("notices")


@fault
def expiring_events(shop: Shop) -> Iterator[Expected]:
    """Text messages take two seconds, so half of the login codes expire before their turn."""
    with shop.condition("text messages are slow"):
        yield Expected("send_login_code", "dropped", "expired.*slower", restart="jobs")


@fault
def failing_consumer(shop: Shop) -> Iterator[Expected]:
    """One of the two consumers of print_label cannot reach the printer."""
    with shop.condition("spare cannot reach the printer"):
        common = {"consumer": f".*:{shop.programs['spare'].pid}"}
        yield Expected("print_label", "", "in the worker", "release", common=common, restart="spare")


@fault
def failing_release(shop: Shop) -> Iterator[Expected]:
    """One of the two consumers of quote_shipping gets a release in which that job fails."""
    shop.deploy("canary", BAD_RELEASE)
    common = {"release": BAD_RELEASE}
    yield Expected("quote_shipping", "", f"release {BAD_RELEASE}", common=common, restart="canary")
    shop.deploy("canary", RELEASE)


@fault
def refused_writes(shop: Shop) -> Iterator[Expected]:
    """Each INSERT into the broker's tables gets the error of a full disk, from a trigger."""
    shop.server.execute(_NO_ROOM, "shop")
    yield Expected("broker", "no-writes", "refuses writes.*is full")
    shop.server.execute("DELETE FROM public.disk_is_full", "shop")


_PRICES = """
from soaks.apps.night_shop.jobs import notify_of_price
notify_of_price.enqueue_many([(customer,) for customer in range(1800)])
"""
_EXPORTS = """
from django.db import transaction
from postroom import queue_json_publish
from soaks.apps.night_shop.workers import Export
with transaction.atomic():
    for _ in range(1500):
        queue_json_publish("exports", Export(4711))
"""
_ATOMIC = """
import signal
from django.db import transaction
from postroom import queue_json_publish
from soaks.apps.night_shop.models import Order
with transaction.atomic():
    queue_json_publish("invoices", Order.objects.create(email="ada@example.com").pk)
    signal.pause()
"""
# Each trigger is committed at once, so that its lock cannot deadlock with a consumer.
_NO_ROOM = """
DO $$ DECLARE name text; BEGIN
    CREATE TABLE IF NOT EXISTS public.disk_is_full ();
    CREATE OR REPLACE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN IF EXISTS (SELECT FROM public.disk_is_full) THEN RAISE disk_full; END IF; RETURN NULL; END';
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'postroom' LOOP
        EXECUTE format(
            'CREATE OR REPLACE TRIGGER no_room BEFORE INSERT ON postroom.%I EXECUTE FUNCTION no_room()', name);
        COMMIT;
    END LOOP;
    INSERT INTO public.disk_is_full DEFAULT VALUES;
END $$
"""
