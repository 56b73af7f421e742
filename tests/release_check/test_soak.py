"""The soak's verdict on descriptors."""

from collections import Counter

import pytest

from tests.lab.sizes import Size, judge

pytestmark = pytest.mark.slow


def verdict(counts):
    return judge([{"daemon": Size(1000, Counter(UDP=count, file=9), 3)} for count in counts])


def test_one_leaked_socket_in_seven_faults_is_noticed():
    leaking = [1 + number % 3 + number // 7 for number in range(21)]
    assert verdict(leaking) == ["the number of UDP descriptors of daemon"]


def test_sockets_that_come_and_go_are_no_leak():
    assert verdict([3, 1, 2] * 2 + [3, 2, 2]) == []
