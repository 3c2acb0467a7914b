"""Which errors are of the same kind, in what Sentry's libraries for different languages send."""

import time
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom import queue_json_publish
from postroom.base.policy.error_groups import signature
from postroom.processors.errors import collect
from postroom.processors.errors.kinds import kind_of
from postroom.processors.errors.models import ErrorKind, ErrorSample
from postroom.processors.errors.old_data import legacy_kind_of
from postroom.processors.errors.queues import ErrorOccurrences, errors
from postroom.processors.errors.report import report_of
from tests import long_runs

Event = dict[str, Any]


def raised(type: str, value: str, frame: Event) -> Event:
    return {"type": type, "value": value, "stacktrace": {"frames": [{"in_app": True, "lineno": 1, **frame}]}}


def script(file: str, message: str = "boom", function: str = "t", type: str = "Error", line: str = "") -> Event:
    """What a browser reports of built code."""
    frame = {"filename": f"https://example.com/{file}", "function": function, "colno": 9000, "context_line": line}
    return {"platform": "javascript", "exception": {"values": [raised(type, message, frame)]}}


def compiled(platform: str, module: str, function: str, message: str = "") -> Event:
    """What comes from languages whose programs do not contain their source code."""
    frame = {"module": module, "function": function}
    return {"platform": platform, "exception": {"values": [raised("IllegalState", message, frame)]}}


def crash(address: str, start: str) -> Event:
    """What comes from a program without the names of its functions."""
    frame = {"package": "/usr/bin/shop", "instruction_addr": address}
    images = [{"type": "elf", "image_addr": start}, {"type": "elf", "image_addr": "0x9000"}, {"image_addr": "?"}]
    exception = {"values": [raised("SIGSEGV", "Segfault", frame)]}
    return {"platform": "native", "exception": exception, "debug_meta": {"images": images}}


def python(line: str, *causes: Event) -> Event:
    last = raised("StorageError", "cannot save", {"module": "shop.storage", "function": "f", "context_line": line})
    return {"platform": "python", "exception": {"values": [*causes, last]}}


REFUSED = raised("ConnectionRefusedError", "", {"module": "shop.storage", "context_line": "connect()"})
PAY = {"module": "shop.Cart", "function": "pay"}
MISSING = raised("KeyError", "'price'", {"module": "shop.storage", "context_line": "order['price']"})


@pytest.mark.parametrize(
    "events",
    [
        # A build or a release gives files another name.
        [script("js/17.8f3a1c2e.chunk.js"), script("js/17.1b2c3d4e.chunk.js")],
        [script("main.20d5c.js"), script("main.7ab01.js")],
        [script("app.55e7cbb9ba48.min.js"), script("app.1f0c9d3e7a2b.min.js")],
        [script("index-B4fh2kZ9.js"), script("index-DkY-_f3a.js"), script("index-aBcDeFgH.js")],
        [script("app-5XAY6KQT.js"), script("app-ABCDWXYZ.js")],
        [script("1.9.2/app.js?a"), script("1.10.0/app.js?b")],
        [script("app.js", function=function, line="pay(order)") for function in ("t", "e.x", "?")],
        [script("app.js", line=line) for line in ("{snip} t.pay(e) {snip}", "{snip} e.pay(t) {snip}", "a();" * 50)],
        # The page itself, for each order.
        [script("orders/17"), script("orders/18?sorted"), script("orders/late")],
        [
            script("a.js", "t.pay is not a function", type="TypeError"),
            script("a.js", "e.pay is not a function", type="TypeError"),
        ],
        # Each browser has its own words.
        [
            script("a.js", "Cannot read properties of undefined (reading 'price')", type="TypeError"),
            script("a.js", 'can\'t access property "price", order is undefined', type="TypeError"),
            script("a.js", "undefined is not an object (evaluating 'order.price')", type="TypeError"),
        ],
        [script("a.js", words, type="ReferenceError") for words in ("x1 is not defined", "Can't find variable: x1")],
        [script("a.js", words, type="TypeError") for words in ("Failed to fetch", "Load failed")],
        [script("a.js", function="?"), script("a.js", function="global code")],
        # A compiler gives functions another name.
        [compiled("java", "shop.Cart", "lambda$pay$0"), compiled("java", "shop.Cart", "lambda$pay$2")],
        [compiled("java", "shop.Cart$$SpringCGLIB$$0", "pay"), compiled("java", "shop.Cart$$SpringCGLIB$$1", "pay")],
        [compiled("csharp", "Shop", "<Pay>d__5.MoveNext"), compiled("csharp", "Shop", "<Pay>d__6.MoveNext")],
        [compiled("go", "main", "(*Cart).Pay.func1"), compiled("go", "main", "(*Cart).Pay.func2.1")],
        [compiled("ruby", "cart", "block in pay"), compiled("ruby", "cart", "block in Cart#pay")],
        [compiled("php", "a", "__TwigTemplate_1a2b::show"), compiled("php", "a", "__TwigTemplate_9f8e::show")],
        [compiled("native", "", "pay::h0123456789abcdef"), compiled("native", "", "pay::hfedcba9876543210")],
        # Names in messages.
        [
            compiled("java", "shop.Cart", "pay", "no address of Ada"),
            compiled("java", "shop.Cart", "pay", "no … of Bo"),
        ],
        [script("a.js", "no user called Ada", "findUser"), script("a.js", "no user called Bo", "findUser")],
        [script("a.js", "user ada not found"), script("a.js", "user bo not found")],
        [{"message": "the mail to ada@example.com is late"}, {"message": "the mail to bo@example.org is late"}],
        [{"message": "'Ada' is locked"}, {"message": "'Bo' is locked"}],
        [{"message": "no file /home/ada/x.txt"}, {"message": "no file /srv/bo/y.txt"}],
        [{"message": "open ada.pdf: no such file"}, {"message": "open bo.pdf: no such file"}],
        [{"message": "took 3 s, for 10.0.0.1"}, {"message": "took 3.25 s, for 10.0.0.2:80"}],
        [{"message": "order 17 of ada failed"}, {"message": "order 18 of Bo Diddley failed"}],
        [{"message": "not found: ada"}, {"message": "not found: bo"}, {"message": "not found: x"}],
        [{"message": "got value: ada"}, {"message": "got value: bo and others"}],
        [{"message": {"message": "no {} left", "params": [name], "formatted": f"no {name} left"}} for name in "ab"],
        # The system loads a program at another address each time.
        [crash("0x1010", "0x1000"), crash("0x5010", "0x5000")],
        # It tried once, and twice.
        [python("raise", REFUSED), python("raise", REFUSED, REFUSED)],
    ],
)
def test_an_old_error_stays_one(events: list[Event]) -> None:
    assert len({kind_of(event) for event in events}) == 1


@pytest.mark.parametrize(
    "events",
    [
        [script("cart-checkout.js"), script("cart-overview.js")],
        [script("cart.checkout.js"), script("cart.overview.js")],
        [script("cart-OrderList.js"), script("cart-UserList.js")],
        [script("cart/index.js"), script("checkout/index.js")],
        [script("cart"), script("checkout"), script("cart/17")],
        [
            script("a.js", "x (reading 'price')", type="TypeError"),
            script("a.js", "x (reading 'id')", type="TypeError"),
        ],
        [script("a.js", "the cart is empty"), script("a.js", "the payment was refused")],
        *(
            [compiled(platform, "shop.Cart", "pay"), compiled(platform, "shop.Cart", "cancel")]
            for platform in ("java", "csharp", "go", "native", "dart", "python")
        ),
        [compiled("go", "main", "serve", "pay: refused"), compiled("go", "main", "serve", "log in: refused")],
        [compiled("java", "shop.Cart", "pay", "it is empty"), compiled("java", "shop.Cart", "pay", "refused")],
        [
            compiled("node", "net", "connected", "connect ECONNRESET"),
            compiled("node", "net", "connected", "connect EPIPE"),
        ],
        [
            {"platform": "java", "exception": {"values": [raised("NullPointerException", f'"{name}" is null', PAY)]}}
            for name in ("order", "user")
        ],
        [compiled("java", "shop.payments.Service", "get"), compiled("java", "shop.customers.Service", "get")],
        [python("raise", REFUSED), python("raise", MISSING), python("raise")],
        [crash("0x1010", "0x1000"), crash("0x1020", "0x1000")],
        [script("a.js", f"Minified React error #{number}; visit") for number in (185, 418)],
        [{"logentry": {"message": "%s: %s", "params": ["order", what]}} for what in ("too late", "lost")],
        [{"message": "the order is late"}, {"message": "the order is lost"}],
        [{"message": "not sent: Refused"}, {"message": "not sent: too large"}, {"message": "not sent: locked"}],
        [{"message": f"the bank answered with status {status}"} for status in (402, 503)],
        [{"message": f"{name} is required"} for name in ("user_id", "order_id", "userId", "getOrderById")],
        [{"message": f"the disk is {state}"} for state in ("read-only", "write-only")],
        [script("a.js", f"Firebase: auth/{code}") for code in ("wrong-password", "user-disabled")],
        [{"message": "out of memory"}, {"message": "out of stock"}],
        [{"message": "no provider for CartService"}, {"message": "no provider for UserService"}],
        [
            {"logentry": {"message": "no answer from cart: %s", "params": [1]}},
            {"logentry": {"message": "no answer from shop: %s", "params": [1]}},
        ],
        [{"message": "the job ends", "level": "info"}, {"message": "the job ends", "level": "error"}],
    ],
)
def test_a_new_error_is_new(events: list[Event]) -> None:
    assert len({kind_of(event) for event in events}) == len(events)


SHAPES = (
    r"[0-9]{1,9}",
    r"order-[A-Z]{2}[0-9]{2}[a-z]",
    r"cus_[A-Z][A-Za-z0-9]{13}",
    r"(blue|full|lost)(-(moon|shoes|lock|zero)){1,3}",
    r"[a-z]{2,8}\.[a-z]{2,8}@example\.(com|org)",
    r"(/srv|\./data|uploads|C:\\Users)/[a-z]{1,8}/[a-z]{1,8}(\.pdf)?",
    r"[a-z]{1,8}\.(pdf|png)",
)
IDENTIFIERS = st.one_of(st.uuids().map(str), *(st.from_regex(shape, fullmatch=True) for shape in SHAPES))
NAMES = st.sampled_from(["ada", "nora", "fred", "ada_l", "ada.lovelace", "AdaL", "Łukasz", "田中", "Ada Lovelace"])
SENTENCES = (
    "could not charge {0}",
    "{0} is locked.",
    "import of {0} failed: timed out",
    "status 503 while saving {0}, for user {1}",
    "user {1} may not open ({0})",
    "unknown tenant: {1}",
)


@pytest.mark.slow
@given(st.sampled_from(SENTENCES), st.lists(st.tuples(IDENTIFIERS, NAMES | IDENTIFIERS), min_size=2, max_size=2))
@settings(deadline=None, max_examples=long_runs.size(60, 200), derandomize=True)
def test_identifiers_make_no_new_group(sentence: str, values: list[tuple[str, str]]) -> None:
    """This holds for reported errors and for dead letters, while another sentence does make a new group."""
    one, other = (sentence.format(*each) for each in values)
    for group_of in (
        lambda message: kind_of({"message": message}),
        lambda message: kind_of(script("a.js", message)),
        lambda message: kind_of(script("a.js", message, type="RangeError")),
        lambda message: kind_of(compiled("go", "main", "pay", message)),
        lambda message: kind_of(compiled("java", "shop.Cart", "pay", message)),
        lambda message: signature(f"ValueError: {message}"),
    ):
        assert group_of(one) == group_of(other) != group_of(f"access denied, {other}")


def test_a_function_that_reports_all_errors_does_not_make_them_one() -> None:
    """In Go, errors have no traceback, and a deferred function reports panics on top of the one that failed."""
    events = [
        {
            "platform": "go",
            "exception": {
                "values": [
                    {
                        "type": "runtime.boundsError",
                        "stacktrace": {
                            "frames": [
                                {"module": "main", "function": "main"},
                                {"module": "main", "function": function},
                                {"module": "main", "function": "serve.func1"},
                            ]
                        },
                    }
                ]
            },
        }
        for function in ("pay", "cancel")
    ]
    assert len({kind_of(event) for event in events}) == 2


def test_modules_of_the_platform_are_not_the_applications() -> None:
    """The library for Java does not say whose they are."""
    buying, selling = ({"module": "shop.Cart", "function": function} for function in ("buy", "sell"))
    check = {"module": "java.util.Objects", "function": "requireNonNull"}
    events = [
        {"platform": "java", "exception": [{"type": "NullPointerException", "stacktrace": {"frames": [each, check]}}]}
        for each in (buying, selling)
    ]
    assert len({kind_of(event) for event in events}) == 2


def publish_as_released(event: Event) -> None:
    """As a process of the first release does."""
    queue_json_publish(errors, ErrorOccurrences(legacy_kind_of(event), report_of(event), 1, time.time()))


@pytest.mark.medium
@pytest.mark.django_db
@pytest.mark.parametrize(
    "event",
    [
        script("js/17.8f3a1c2e.chunk.js"),
        compiled("java", "shop.Cart", "pay"),
        python("raise", MISSING),
        {"message": "'Ada' is locked"},
        {
            "platform": "python",
            "exception": [raised("E", "", {"module": "shop.invoices.views", "context_line": "x"})],
        },
    ],
)
def test_what_is_stored_goes_on(event: Event, postroom: Any) -> None:
    assert kind_of(event) != legacy_kind_of(event), "or this tests nothing"
    publish_as_released(event)
    postroom.drain()
    for publish in (collect.collect, publish_as_released):
        publish(event)
        collect.publish_errors()
        postroom.drain()
    assert [error.count for error in ErrorKind.objects.all()] == [3]
    ErrorSample.objects.all().delete()
    collect.collect(event)
    collect.publish_errors()
    postroom.drain()
    assert [error.count for error in ErrorKind.objects.all()] == [4]


@pytest.mark.django_db
def test_what_the_second_release_has_stored_goes_on(postroom: Any) -> None:
    old, *new = ({"message": f"'Ada' cannot buy {slug}"} for slug in ("blue-shoes", "red-hat", "green-tea"))
    stored = "048a85d989a244dcc9e16d404811d15e"
    queue_json_publish(errors, ErrorOccurrences(legacy_kind_of(old), report_of(old), 1, time.time(), same=stored))
    postroom.drain()
    for event in (old, *new, new[0]):
        collect.collect(event)
        collect.publish_errors()
        postroom.drain()
    assert dict(ErrorKind.objects.values_list("kind", "count")) == {stored: 2, kind_of(new[0]): 3}


@pytest.mark.django_db
def test_errors_that_were_stored_as_one_become_two(postroom: Any) -> None:
    paying, cancelling = (compiled("java", "shop.Cart", function) for function in ("pay", "cancel"))
    publish_as_released(paying)
    publish_as_released(cancelling)
    postroom.drain()
    assert [error.count for error in ErrorKind.objects.all()] == [2]
    for event in (paying, cancelling, paying):
        collect.collect(event)
        collect.publish_errors()
        postroom.drain()
    assert sorted(error.count for error in ErrorKind.objects.all()) == [2, 3]
