"""Error positions and query formatting."""

import pytest

from manor.cantal.promql.syntax import BadQuery, parse, prettify


@pytest.mark.parametrize(
    ("query", "start"),
    [
        ("sum(", "1:5: parse error: unclosed"),
        ("a{b=}", '1:5: parse error: unexpected "}"'),
        ("a + # (\n  * b", '2:3: parse error: unexpected "*"'),
        ("a + ", "1:5: parse error: unexpected end of input"),
        ("max_over_time(a:b[5m:1m] offset -1m) / on (x) group_left foo(a)", "1:58: parse error: unknown function"),
        ("sum by (x) (rate(a))", "1:13: parse error: expected type"),
        ("a[5x]", "1:3: "),
        ('a{b="c', "1:5: "),
        ("(" * 499, "1:"),
    ],
)
def test_errors_have_a_position(query, start):
    with pytest.raises(BadQuery) as error:
        parse(query)
    assert str(error.value).startswith(start)


@pytest.mark.parametrize("query", ['sum by ("a.b")(x)', "(-1)^2", r'a{b=~"\\d\xc3\xa9"}', "a*ignoring()group_left b"])
def test_formatting_keeps_the_meaning(query):
    assert parse(prettify(query)) == parse(query)
