import copy

from edgecache.common.bounded_dict import BoundedDict


def test_only_renewal_saves_the_oldest_item():
    table = BoundedDict(2)
    table.update(a=1, b=2)
    table["a"] += 1
    table["c"] = 3
    assert list(table) == ["b", "c"]
    table.renew("b", 4)
    table.setdefault("d", 5)
    assert list(table.items()) == [("b", 4), ("d", 5)]


def test_copy_keeps_the_items_and_the_bound():
    table = BoundedDict(3)
    table.update(dict.fromkeys(range(30)))
    copied = copy.deepcopy(table)
    copied[30] = None
    assert list(copied) == [28, 29, 30]
