"""Which features other programs look at where they lie in this node's memory: those slots must wait for their next use.

A program writes a pin into its own page, passes a fence, and looks whether the entry is still the same. The node takes
the entry out of the index, passes a fence, and looks at the pins before it uses the slot again. So one of them always
sees the other: a program that comes too late finds the entry changed, and does not use what it has pinned.

A pin is one word: where a payload begins and how many bytes it has, both in units of 64. So the node can tell how much
a program pins, and whether a pin means the payload that is there, or one that was there before.
"""

from __future__ import annotations

from ....protocol import native
from ....protocol.shared_memory import BUDGET_WORD, PINS, PINS_WORD, pinned_bytes

PINNED_SHARE = 1 / 4
"""The share of the memory that all programs together may pin."""


class Pins:
    """The pins of those programs that have asked for some."""

    def __init__(self, capacity_bytes: int) -> None:
        self._left = int(PINNED_SHARE * capacity_bytes)
        self.programs: dict[object, tuple[memoryview, int]] = {}
        """The page of each, and how many bytes it may pin."""

    def allow(self, program: object, page: memoryview) -> None:
        """Let a `program`, which writes this `page` of u64 words, pin half of what others leave."""
        if program not in self.programs and native.is_built:  # Python has no fence
            budget = self._left // 2
            self._left -= budget
            self.programs[program] = page, budget
            page[BUDGET_WORD] = budget

    def end(self, program: object) -> None:
        """That program looks at nothing any more."""
        _, budget = self.programs.pop(program, (None, 0))
        self._left += budget

    def held(self) -> set[int]:
        """All pins, but for those with which a program exceeds its budget."""
        native.fence()
        held = set()
        for page, left in self.programs.values():
            for pin in filter(None, page[PINS_WORD : PINS_WORD + PINS].tolist()):
                left -= pinned_bytes(pin)
                if left < 0:
                    break
                held.add(pin)
        return held
