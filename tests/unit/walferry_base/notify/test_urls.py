"""Lists of URLs are read as people type them. Nothing here imports Apprise."""

import pytest

from walferry_base.errors import BadWebhook
from walferry_base.notify.urls import for_apprise, split

A, B = "https://a.invalid/x?to=1,2&room=a b&next=https://c.invalid", "pagerduty://k"


@pytest.mark.parametrize(
    "form", ["{} {}", "{},{}", " {}, {},\n", "{}\r\n{}", '["{}","{}"]', "{0};{1};{0}"]
)
def test_list_is_split_only_between_urls(form):
    assert split(form.format(A, B)) == [A, B]


@pytest.mark.parametrize(
    "form",
    [
        "<{}>, <{}>",
        "{} \u201c{}\u201d",
        "{} \\\n  {}\u200b",
        "{} # chat\n{}  # pager",
        "# on call\n{}\n  #https://old.invalid\n# https://older.invalid\n{}",
        "- {}\n- {}\n",
    ],
)
def test_what_surrounds_a_pasted_url_is_no_part_of_it(form):
    assert split(form.format(A, B)) == [A, B]


def test_url_without_a_scheme_is_not_appended_to_the_previous_one():
    assert split(f"{A}, b.invalid/secret") == [A, "b.invalid/secret"]


def test_channel_names_are_not_comments():
    assert split("slack://a/b/c/#ops, #dba") == ["slack://a/b/c/#ops, #dba"]


@pytest.mark.parametrize(
    "url",
    [
        "https://hooks.slack.com/services/T0/B0/x",
        "https://discord.com/api/webhooks/1/x/slack",
        "https://shop.webhook.office.com/webhookb2/x",
        "https://events.pagerduty.com.invalid/",
        "json+https://prod-00.westus.logic.azure.com/workflows/x",
        "HTTP://a.invalid",
    ],
)
def test_other_urls_keep_our_json(url):
    assert for_apprise(url) is None


def test_pasted_urls_are_translated():
    assert for_apprise("https://discord.com/api/webhooks/1/x/") == "discord://1/x"
    pasted = "https://events.eu.pagerduty.com/integration/k/enqueue"
    assert for_apprise(pasted) == for_apprise("pagerduty://k?region=eu")


def test_pagerduty_address_without_a_key_names_a_form_that_works():
    with pytest.raises(BadWebhook) as caught:
        for_apprise("https://events.pagerduty.com/v2/enqueue")

    assert "INTEGRATION_KEY@" in for_apprise(caught.value.hint.split()[-1])
