"""Keeps what was printed and when, and draws it as an animated GIF that plays in real time.

A pane understands plain text and newlines, but no escape sequences.
"""

import time
from pathlib import Path
from typing import NamedTuple

from PIL import Image, ImageDraw, ImageFont

BACKGROUND = "#0d1117"
TITLE_BAR = "#30363d"
WHITE = "#e6edf3"
RED = "#ff7b72"
GREEN = "#56d364"
COLUMNS = 80
FONT_SIZE = 17
LINE_HEIGHT = 24
MARGIN = 16
COLOURS = 64
FRAME_SECONDS = 0.1
LAST_FRAME_SECONDS = 4.0


class State(NamedTuple):
    at: float
    text: str
    colour: str = WHITE


def state_at(states: list[State], moment: float) -> State:
    return [each for each in states if each.at <= moment][-1]


class Pane:
    def __init__(self, title: str, rows: int) -> None:
        self.title = title
        self.rows = rows
        self.states = [State(time.monotonic(), "")]

    def print(self, text: str) -> None:
        self.states.append(State(time.monotonic(), self.states[-1].text + text))

    def clear(self) -> None:
        self.states.append(State(time.monotonic(), ""))

    def lines_at(self, moment: float) -> list[str]:
        """Wrap and scroll the text as a terminal does."""
        lines = [
            line[start : start + COLUMNS]
            for line in state_at(self.states, moment).text.splitlines()
            for start in range(0, max(len(line), 1), COLUMNS)
        ]
        return lines[-self.rows :]


class Film:
    """A caption above some panes. It runs from the first caption to the last."""

    def __init__(self) -> None:
        self._font = ImageFont.truetype("DejaVuSansMono.ttf", FONT_SIZE)
        self._bold = ImageFont.truetype("DejaVuSansMono-Bold.ttf", FONT_SIZE + 4)
        self._panes: list[Pane] = []
        self._captions: list[State] = []

    def pane(self, title: str, rows: int) -> Pane:
        self._panes.append(Pane(title, rows))
        return self._panes[-1]

    def say(self, caption: str, colour: str = WHITE) -> None:
        self._captions.append(State(time.monotonic(), caption, colour))

    def save(self, file: Path) -> None:
        start = self._captions[0].at
        end = self._captions[-1].at
        count = int((end - start) / FRAME_SECONDS) + 1
        frames = [self._frame(start + number * FRAME_SECONDS) for number in range(count)]
        frames.append(self._frame(end))
        seconds = [FRAME_SECONDS] * count + [LAST_FRAME_SECONDS]
        # With one palette for all frames, the file holds only what changes between them.
        palette = self._palette()
        first, *others = (it.quantize(palette=palette, dither=Image.Dither.NONE) for it in frames)
        durations = [round(1000 * each) for each in seconds]
        first.save(file, save_all=True, append_images=others, duration=durations, loop=0)

    def _palette(self) -> Image.Image:
        """Return the colours of the frames at which a caption appears."""
        samples = [self._frame(caption.at) for caption in self._captions]
        width, height = samples[0].size
        sheet = Image.new("RGB", (width, height * len(samples)))
        for number, sample in enumerate(samples):
            sheet.paste(sample, (0, number * height))
        return sheet.quantize(COLOURS, Image.Quantize.MAXCOVERAGE)

    def _frame(self, moment: float) -> Image.Image:
        width = round(self._font.getlength(" " * COLUMNS)) + 2 * MARGIN
        rows = 2 + sum(pane.rows + 2 for pane in self._panes)
        image = Image.new("RGB", (width, rows * LINE_HEIGHT), BACKGROUND)
        draw = ImageDraw.Draw(image)
        caption = state_at(self._captions, moment)
        draw.text((MARGIN, LINE_HEIGHT), caption.text, caption.colour, self._bold, "lm")
        top = 2 * LINE_HEIGHT
        for pane in self._panes:
            draw.rectangle((0, top, width, top + LINE_HEIGHT), TITLE_BAR)
            draw.text((MARGIN, top + LINE_HEIGHT / 2), pane.title, WHITE, self._font, "lm")
            for row, line in enumerate(pane.lines_at(moment), 2):
                draw.text((MARGIN, top + row * LINE_HEIGHT), line, WHITE, self._font, "lm")
            top += (pane.rows + 2) * LINE_HEIGHT
        return image
