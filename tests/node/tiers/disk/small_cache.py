"""A small cache and an index without files, for replaying requests against the disk's policy."""

from edgecache.node.tiers.disk.entry_table import Entry, EntryTable
from edgecache.node.tiers.disk.index import DiskIndex, IndexLimits
from edgecache.node.tiers.disk.policy import Arrival, DiskPolicy, EvictionRules
from edgecache.node.tiers.disk.saved_order import SavedOrder
from edgecache.node.tiers.disk.slots import SlotLocation
from edgecache.node.tiers.tier import Need
from edgecache.protocol.payload import EntryVersion

ENTRIES, SIZE = 500, 20_000
CAPACITY = 2_000_000  # Of the index that `load_index` returns.
ARCHIVE = range(10**6, 10**6 + ENTRIES)


def key(number, encoder=0):
    return number.to_bytes(32, "big") + bytes([encoder]) * 32


class Cache:
    """The policy alone, full of an archive of which two thirds were popular."""

    def __init__(self, *, has_reserve=True):
        self.needs = {}
        self.rules = EvictionRules()
        self.rules.kept_by.append(self._need_of)
        self.table = EntryTable(ENTRIES)
        self.policy = DiskPolicy(self.table, ENTRIES * SIZE, ENTRIES, has_reserve=has_reserve)
        self.order = self.policy.order
        self.loops = self.policy.loops
        self.run_pass([*ARCHIVE, *3 * list(ARCHIVE[ENTRIES // 3 :])])

    def request(self, name):
        if self.table.find(name):
            self.policy.touch(name)
            return True
        assert self.put(name, Arrival())
        return False

    def put(self, name, arrival):
        """Add a new key, or return False if it may displace nothing."""
        while len(self.table) >= self.order.entries_max:
            victim = self.policy.choose_victim(arrival, self.rules, ENTRIES * SIZE)
            if victim is None:
                return False
            if victim.row:
                self.policy.evict(victim)
                self.table.remove(victim.row)
        row = self.table.add(name)
        self.table.update(row, Entry(SlotLocation(0, 0), 1, self.policy.next_sequence(), EntryVersion(0, 0)))
        self.policy.admit(row, arrival)
        return True

    def accepts_report(self, name):
        return self.policy.screen_report(name)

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


def load_index(sequences, accesses=(), saved=None, entries_max=100):
    index = DiskIndex(IndexLimits(CAPACITY, entries_max, 100), rows_min=len(sequences))
    index.release = lambda locations: None
    for number in sequences:
        index.entries.update(
            index.entries.add(key(number)), Entry(SlotLocation(0, 0), SIZE, number, EntryVersion(0, 0))
        )
    index.finish_loading(accesses, saved or SavedOrder())
    return index


def drain(index):
    victims = []
    index.drop_listeners.append(victims.append)
    while index.evict(Arrival(), EvictionRules()):
        pass
    return [int.from_bytes(name[:32], "big") for name in victims]
