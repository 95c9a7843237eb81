"""Sample alarms for the tests of notifications."""

from slots.notify.notice import Notice
from slots.state import Level
from tests.unit.slots.readings import at

MARKUP = (
    *("<!channel>", "<@U123>", "<users/all>", "<at>ann</at>", "@everyone", "x@here"),
    *("@channel", "<https://a.invalid|docs>", "[docs](https://a.invalid)", "*bold*"),
    *("_italic_", "~gone~", "||hidden||", "```block```", "{{DATE(x)}}", "\n# title"),
)


def notice(name="a", **changes):
    facts = {"kind": "lag", "level": Level.CRITICAL, "since": at(0), "server": "db"}
    return Notice(slot_name=name, **facts | changes)
