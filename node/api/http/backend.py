"""The parts of a node that the HTTP routes use. `Node` implements this interface."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ....common.stats import RequestObserver
    from ...encoders.edit_guard import EditGuard
    from ...encoders.invalidator import Invalidator
    from ...encoders.manager import EncoderManager
    from ...encoders.selector import EncoderSelector
    from ...indexed_files.library import Library
    from ...listing.cluster_lister import ClusterLister
    from ...lookup.access_log import AccessRecorder
    from ...lookup.lookup import Lookup
    from ...monitoring.encoder_figures import EncoderReporter
    from ...monitoring.monitor import Monitor
    from ...monitoring.node_status import NodeStatus
    from ...monitoring.room_advisor import RoomAdvisor
    from ...ordering.write_order import WriteOrder
    from ...peers.reachability import Reachability
    from ...peers.roster import Roster
    from ...search.cluster_search import ClusterSimilarity
    from ...search.label_store import LabelStore
    from ...states.state_reader import StateReader
    from ...states.state_store import StateStore
    from ...tiers.memory.resizer import MemoryResizer
    from ...tiers.tiered_store import TieredStore
    from ...validity.persistent_state import PersistentState
    from ...validity.versions.versions import Versions
    from ...writes.coordinator import WriteCoordinator
    from ..operations.batch_uploads import BatchUploads
    from ..operations.imports import Imports
    from ..operations.reads import Reads
    from ..operations.uploads import Uploads


class Backend(Protocol):
    name: str

    # Reads
    reads: Reads
    lookup: Lookup
    store: TieredStore
    resizer: MemoryResizer
    similarity: ClusterSimilarity
    labels: LabelStore
    lister: ClusterLister
    library: Library
    state_reader: StateReader

    # Writes
    uploads: Uploads
    batch_uploads: BatchUploads
    imports: Imports
    states: StateStore
    writes: WriteCoordinator
    order: WriteOrder
    persistence: PersistentState

    # Encoders
    versions: Versions
    encoders: EncoderManager
    encoder_selector: EncoderSelector
    edit_guard: EditGuard
    invalidator: Invalidator

    # Status
    status: NodeStatus
    roster: Roster
    reachability: Reachability
    observer: RequestObserver
    monitor: Monitor
    room: RoomAdvisor
    access_log: AccessRecorder | None
    encoder_reporter: EncoderReporter
