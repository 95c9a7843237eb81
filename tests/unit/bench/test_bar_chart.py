"""The bar chart of the benchmarks."""

import re
from xml.etree import ElementTree as ET

from bench.bar_chart import Bars, bar_chart


def texts(chart):
    return [one.text for one in ET.fromstring(chart).iterfind("{*}text")]  # noqa: S314


def test_each_group_has_its_own_scale_from_zero():
    chart = bar_chart(
        [
            Bars(title="rate", unit="/s", values={"a": 40_000, "b": 10_000}),
            Bars(title="delay", unit=" ms", values={"a": 2, "b": 4}),
        ]
    )

    widths = [float(one) for one in re.findall(r"h([\d.]+)v", chart)]
    assert [one / widths[0] for one in widths] == [1, 0.25, 0.5, 1]


def test_values_are_rounded_and_names_stay_text():
    values = {"<a&b>": 31_449, "c": 1_960_000, "d": 2.44}

    found = texts(bar_chart([Bars(title="rate", unit="/s", values=values)]))

    assert found[2:] == ["<a&b>", "31,000/s", "c", "2,000,000/s", "d", "2.4/s"]


def test_notes_are_inside_the_chart_below_the_bars():
    groups = [Bars(title="rate", unit="/s", values={"a": 1, "b": 2})]

    root = ET.fromstring(bar_chart(groups, ["b is <ours>"]))  # noqa: S314

    *others, note = root.iterfind("{*}text")
    assert note.text == "b is <ours>"
    lowest = max(int(one.get("y")) for one in others)
    assert lowest < int(note.get("y")) < int(root.get("height"))


def test_group_without_a_measurement_is_omitted():
    groups = [Bars(title="CPU", unit=" %", values=one) for one in ({}, {"a": 0})]

    assert texts(bar_chart(groups)) == []
