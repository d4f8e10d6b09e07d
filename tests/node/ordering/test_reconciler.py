"""Which of a peer's discarded writes make a node drop its entries."""

import pytest
from edgecache.node.ordering.reconciler import Contacts, reconcile
from edgecache.node.ordering.scopes import EVERYTHING

from tests.factories import new_order


@pytest.mark.parametrize("is_known", [False, True])
def test_writes_of_a_known_peer_that_lost_its_log_count_as_missed(is_known):
    order = new_order(1)
    peer = new_order(2)
    peer.trimmer.capacity = 16
    for number in range(20):
        peer.apply(peer.issue([bytes([number]) * 32], 0, deleted_by="owner"))
    list(peer.trimmer.trim())
    contacts = Contacts(companions=0, acquaintances=1, is_acquaintance=is_known, has_synced=False)
    result = reconcile(order, peer.progress, peer.provenance(), contacts, max_age_s=None)
    assert result.distrusted == ({EVERYTHING: peer.horizon} if is_known else {})
    assert result.must_revalidate != is_known
