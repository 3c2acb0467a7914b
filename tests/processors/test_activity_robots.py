"""Tests how the activity report distinguishes people from robots."""

import sys

import pytest

from postroom.processors.activity.middleware import is_robot

CHROME = "AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0"
IN_APP = f"Mozilla/5.0 (Linux; Android 15; CPH2557 Build/AP3A.240617.008; wv) {CHROME} Mobile Safari/537.36"
PEOPLE = [
    f"Mozilla/5.0 (Windows NT 10.0; Win64; x64) {CHROME} Safari/537.36",
    f"Mozilla/5.0 (Linux; Android 13; CUBOT X70) {CHROME} Mobile Safari/537.36",
    "Opera/9.80 (Android; Opera Mini/60.0/191.1; U; en) Presto/2.12 Version/12.16",
    f"{IN_APP} MetaIAB Facebook",
    f"{IN_APP} [FB_IAB/FB4A;FBAV/480.0.0.54.88;]",
    f"{IN_APP} Instagram 406.0.0.58.159 Android (35/15; 480dpi; 1080x2400)",
    f"{IN_APP} Viber/23.5.1.0",
    "Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) AppleWebKit/605.1.15 Mobile/15E148 WhatsApp/2.25.1",
]
SEARCH = "Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)"
ROBOTS = [
    "",
    SEARCH,
    f"Mozilla/5.0 (X11; Linux x86_64) {CHROME.replace('Chrome', 'HeadlessChrome')} Safari/537.36",
    f"Mozilla/5.0 (Linux; Android 11) {CHROME} Mobile Safari/537.36 Chrome-Lighthouse",
    "WhatsApp/2.25.1 A",
    "Mozilla/5.0 (compatible; YandexImages/3.0; +http://yandex.com/bots)",
    "curl/8.5.0",
    "Viber",
    "facebookexternalhit/1.1 (+http://www.facebook.com/externalhit_uatext.php)",
    f"{IN_APP} facebookexternalhit/1.1",
    f"{IN_APP} (compatible; Viber)",
    f"{IN_APP} meta-externalagent/1.1",
]


@pytest.mark.parametrize("agent", [*PEOPLE, *ROBOTS])
def test_robots_are_known(agent):
    assert is_robot(agent) == (agent in ROBOTS)


def test_without_the_list_the_usual_words_count(monkeypatch):
    """An application may have been installed without postroom[django]."""
    monkeypatch.setitem(sys.modules, "crawleruseragents", None)
    new = [f"{agent} Gecko" for agent in [*PEOPLE, SEARCH]]  # others are remembered
    assert [is_robot(agent) for agent in [*new, ""]] == [*[False] * len(PEOPLE), True, True]
