"""The line that is shown when an external program fails."""

import pytest

from nefia.base.program_output import MAX_CAUSE_CHARACTERS, cause_of_failure

BANNER = "".join(f"loading module {number}\n" for number in range(200))
CASES = {
    "no output": (" \n\n", ""),
    "a banner comes first": (BANNER + "port 80 is taken\n", "port 80 is taken"),
    "a clean-up comes last": (
        BANNER + "bind: Address already in use\nclosing the log\nbye\n",
        "bind: Address already in use; bye",
    ),
    "a summary follows the cause": (
        'nginx: the syntax is ok\nnginx: [emerg] open() "/run/nginx.pid" failed\n'
        "nginx: test failed\n",
        'nginx: [emerg] open() "/run/nginx.pid" failed; nginx: test failed',
    ),
    "wg-quick traces its commands": (
        "[#] ip link add wg0 type wireguard\n[#] ip -4 route add 10.1.0.0/16 dev wg0\n"
        "RTNETLINK answers: File exists\n[#] ip link delete dev wg0\n",
        "RTNETLINK answers: File exists (from: ip -4 route add 10.1.0.0/16 dev wg0)",
    ),
    "only a trace": ("+ cd /\n+ false\n", "+ false"),
    "a stack trace": (
        'Traceback (most recent call last):\n  File "a.py", line 1\n    raise KeyError(port)\n'
        "KeyError: 'port'\n",
        "KeyError: 'port'",
    ),
    "Node.js prints a long trace after the cause": (
        "Error: Cannot find module 'pg'\nRequire stack:\n- /srv/shop/server.js\n"
        + "    at require (node:internal/modules/helpers:332:16)\n" * 20
        + "}\n\nNode.js v26.15.1\n",
        "Error: Cannot find module 'pg'; Node.js v26.15.1",
    ),
    "an old error": ("error: retrying\n" + BANNER, "loading module 199"),
    "an old error after a banner": (BANNER + "error: retrying\n" + BANNER, "loading module 199"),
    "bytes that are not UTF-8": (b"one\r\nerror: caf\xe9\r\n", "error: caf\ufffd"),
}


@pytest.mark.parametrize(("output", "cause"), CASES.values(), ids=CASES)
def test_the_cause_is_found(output, cause):
    assert cause_of_failure(output) == cause


def test_a_long_line_is_cut_between_words():
    key = "k" * 43 + "="
    cause = cause_of_failure("error: " + f"{key} " * 50)
    assert len(cause) <= MAX_CAUSE_CHARACTERS
    assert set(cause.split()) == {"error:", key, "..."}
    assert len(cause_of_failure("x" * 5000)) == MAX_CAUSE_CHARACTERS
