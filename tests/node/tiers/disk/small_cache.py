"""A small cache for replaying requests against the disk's eviction order."""

from edgecache.node.tiers.disk.entry_table import Entry, EntryTable
from edgecache.node.tiers.disk.eviction_order import EvictionOrder, Shares, Usage
from edgecache.node.tiers.disk.loop_detector import LoopDetector
from edgecache.node.tiers.disk.slots import SlotLocation
from edgecache.node.tiers.tier import Need
from edgecache.protocol.labels import FILE_SHARE
from edgecache.protocol.payload import EntryVersion

ENTRIES, SIZE = 500, 20_000
ARCHIVE = range(10**6, 10**6 + ENTRIES)


def key(number, encoder=0):
    return number.to_bytes(32, "big") + bytes([encoder]) * 32


class Cache:
    """The policy alone, full of an archive of which two thirds were popular."""

    def __init__(self, *, has_reserve=True):
        self.room = ENTRIES
        self.table, self.loops, self.needs, self._tick = EntryTable(ENTRIES), LoopDetector(ENTRIES * SIZE), {}, 0
        self.order = EvictionOrder(self.table, ENTRIES * SIZE, self.loops, has_reserve=has_reserve)
        self.run_pass([*ARCHIVE, *3 * list(ARCHIVE[ENTRIES // 3 :])])

    def request(self, name):
        self._tick += 1
        if row := self.table.find(name):
            self.order.record_hit(row, self._tick)
            return True
        while len(self.table) >= self.room:
            share = Usage(FILE_SHARE * self.room * SIZE, FILE_SHARE * self.room)
            if victim := self.order.find_victim(
                self._need_of, Shares(share, share, Usage(10 * SIZE, 10)), spares_files=False
            ):
                self.order.evict(victim)
                self.table.remove(victim)
        row = self.table.add(name)
        self.table.update(row, Entry(SlotLocation(0, 0), 1, self._tick, EntryVersion(0, 0)))
        self.order.admit(row)
        return False

    def accepts_report(self, name):
        return self.order.screen_report(self.table.find(name), self._tick)

    def keep(self, numbers, need):
        self.needs.update(dict.fromkeys(map(key, numbers), need))

    def _need_of(self, name):
        return self.needs.get(name, Need.NONE)

    def run_pass(self, numbers):
        hits = sum(self.request(key(number)) for number in numbers)
        self.order.check(self.table.rows().tolist())
        return hits / len(numbers)

    def count(self, numbers, encoder=0):
        return sum(self.table.find(key(number, encoder)) > 0 for number in numbers)
