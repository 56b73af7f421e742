"""Gives the command of `nefia service exec` a terminal of its own, and relays it to the caller's.

The command runs as the service's user. With root's own terminal, it could type into root's shell,
or read what root types there later. So it gets a new one, as with ssh and sudo's `use_pty`.
"""

import os
import select
import signal
import termios
import tty
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

STDIN = 0
STDOUT = 1
STDERR = 2
CHUNK_BYTES = 64 * 1024


class Terminal:
    """A new terminal, in the place of each standard stream that is one."""

    def __init__(self, outer: int, master: int, slave: int) -> None:
        self._outer = outer
        self._master = master
        self.streams = [slave if os.isatty(it) else it for it in (STDIN, STDOUT, STDERR)]

    def copy_size(self, *_: object) -> None:
        with suppress(termios.error):
            termios.tcsetwinsize(self._master, termios.tcgetwinsize(self._outer))

    def relay_until_readable(self, descriptor: int) -> None:
        """Pass on the keys and the output. Keys wait while the command does not read."""
        typed = b""
        is_typing = os.isatty(STDIN)
        while True:
            readers = [descriptor, self._master, *([STDIN] if is_typing and not typed else [])]
            readable, writable, _ = select.select(readers, [self._master] if typed else [], [])
            if descriptor in readable:
                break
            if self._master in readable:
                self._show_output()
            if writable:
                with suppress(BlockingIOError):
                    typed = typed[os.write(self._master, typed) :]
            if STDIN in readable:
                typed = _read(STDIN)
                is_typing = bool(typed)
        while self._show_output():
            pass

    def _show_output(self) -> bool:
        """Return whether there was any. It is dropped once the caller's terminal has hung up."""
        output = _read(self._master)
        unwritten = memoryview(output)
        with suppress(OSError):
            while unwritten:
                select.select([], [self._outer], [])
                with suppress(BlockingIOError):
                    unwritten = unwritten[os.write(self._outer, unwritten) :]
        return bool(output)


def _read(descriptor: int) -> bytes:
    with suppress(OSError):
        return os.read(descriptor, CHUNK_BYTES)
    return b""


@contextmanager
def own_terminal() -> Iterator[Terminal | None]:
    """Yield None if no standard stream is a terminal. The caller's is restored afterwards."""
    outer = next(filter(os.isatty, (STDOUT, STDERR, STDIN)), None)
    if outer is None:
        yield None
        return
    with ExitStack() as stack:
        master, slave = os.openpty()
        stack.callback(os.close, master)
        stack.callback(os.close, slave)
        os.set_blocking(master, False)
        termios.tcsetattr(slave, termios.TCSANOW, termios.tcgetattr(outer))
        terminal = Terminal(outer, master, slave)
        terminal.copy_size()
        former = signal.signal(signal.SIGWINCH, terminal.copy_size)
        stack.callback(signal.signal, signal.SIGWINCH, former)
        if os.isatty(STDIN):
            stack.enter_context(_raw_input())
        yield terminal


@contextmanager
def _raw_input() -> Iterator[None]:
    """Let each key reach the new terminal as it is, also Ctrl-C."""
    before = termios.tcgetattr(STDIN)
    raw = termios.tcgetattr(STDIN)
    tty.cfmakeraw(raw)
    if not os.isatty(STDOUT):  # The next program of a pipeline writes its lines there.
        raw[tty.OFLAG] = before[tty.OFLAG]
    termios.tcsetattr(STDIN, termios.TCSADRAIN, raw)
    try:
        yield
    finally:
        with suppress(termios.error):
            termios.tcsetattr(STDIN, termios.TCSADRAIN, before)
