"""Merging, retry pauses, and the validation of users' certificates."""

import asyncio
import random
from functools import reduce
from itertools import permutations
from types import SimpleNamespace

import pytest

from manor.verwalter.certificates import policy
from manor.verwalter.certificates.pem import InvalidCertificate, generate_key, parse_certificate
from manor.verwalter.certificates.replica import Replica
from manor.verwalter.certificates.service import CertificateService, now_ms
from manor.verwalter.certificates.state import Account, Certificate, Order, Outcome, State, encode, merge, revise
from manor.verwalter.settings import Acme
from tests.verwalter.certificates.pebble import self_signed
from tests.wrong_clock import step_clock as step_clock


def test_copies_converge_in_any_order():
    rng = random.Random(1)
    for _ in range(50):
        states = [
            State(
                account=Account(created_at=rng.randrange(2), key=name, thumbprint=name),
                issued={rng.choice("xy"): Certificate(revision=rng.randrange(2), key=name)},
            )
            for name in "abc"
        ]
        assert len({encode(reduce(merge, (*order, order[0]))) for order in permutations(states)}) == 1


def test_a_removal_wins_over_a_stale_copy_despite_a_slow_clock():
    own = Certificate(revision=1000, names=("*.shop.test",))
    stale = State(own={"w": own})
    assert [stale.own_for(name) for name in ("a.shop.test", "shop.test", "a.b.shop.test")] == [own, None, None]
    assert merge(State(own={"w": revise(Certificate(), own, now=5)}), stale).own_for("a.shop.test") is None


def test_refusals_back_off_and_a_rate_limit_is_obeyed():
    order, minutes = Order(due_since=1), []
    for _ in range(5):
        order = policy.after_step(order, Outcome(order_url="u", order_key="k"), 0)
        order = policy.after_step(order, Outcome(error="no", failure="refused"), 0)
        minutes.append(order.retry_at // policy.MINUTE)
    assert minutes == [15, 60, 240, 1440, 1440]
    limited = policy.after_step(Order(), Outcome(error="no", failure="rate_limited", wait_ms=34 * policy.HOUR), 0)
    assert [policy.should_open(limited, None, hours * policy.HOUR) for hours in (33, 34)] == [False, True]


def test_reserved_names_are_never_sent_to_lets_encrypt():
    names = ["shop.example.com", "example.org", "a.test", "localhost", "10.0.0.1", "*.corp.internal", "myexample.com"]
    assert [name for name in names if policy.can_order(name, Acme())] == ["myexample.com"]
    assert not policy.can_order("myexample.com", Acme(directory=None))


def test_a_damaged_file_is_set_aside(tmp_path):
    (tmp_path / "state.json").write_text('{"issued": ')
    Replica(tmp_path / "state.json", None).update(State(orders={"a": Order()}))
    assert (tmp_path / "state.damaged").read_text() == '{"issued": '
    assert (tmp_path / "state.json").stat().st_mode & 0o777 == 0o600


def test_a_users_certificate_is_checked_and_normalised():
    (chain, key), other = self_signed("Shop.test"), self_signed("ca.test")[0]
    found = parse_certificate(f"a comment\n{other}{key}{chain}".replace("\n", "\r\n"), chain + key)
    assert (found.names, found.chain, found.key) == (("shop.test",), chain + other, key)
    for pair, message in [
        ((key, key), "no certificate found"),
        ((chain, chain), "no private key found"),
        ((chain, generate_key()), "does not belong"),
        (self_signed(), "no DNS name"),
    ]:
        with pytest.raises(InvalidCertificate, match=message):
            parse_certificate(*pair)


def test_a_node_that_cannot_reach_itself_delays_a_renewal_by_half_an_hour():
    present = Certificate(not_before=0, not_after=90 * 24 * policy.HOUR)
    order = Order(due_since=policy.HOUR, obstacle="its address does not respond on port 80")
    assert [policy.should_open(order, present, minutes * policy.MINUTE) for minutes in (89, 90)] == [False, True]


@pytest.mark.parametrize("seconds_ahead", [3 * 86_400, -3 * 86_400])
def test_a_step_of_the_clock_neither_ends_nor_prolongs_a_pause(tmp_path, step_clock, seconds_ahead):
    replica = Replica(tmp_path / "certificates.json", SimpleNamespace(term=lambda: 1))
    order = Order(directory=str(Acme().directory), retry_at=now_ms() + policy.HOUR)
    replica.update(State(orders={"shop.test": order}))
    service = CertificateService(replica, Acme())
    step_clock(seconds_ahead)
    assert not asyncio.run(service.advance("shop.test"))
    assert replica.state.orders["shop.test"].retry_at == order.retry_at + 1000 * seconds_ahead
