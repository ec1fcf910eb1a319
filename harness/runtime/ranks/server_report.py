"""Summarize what the roots or the store of one process did. This serves real processes and virtual
time alike.
"""

from collections.abc import Sequence

import msgspec

from emucoll.harness.results.work import Work
from emucoll.harness.runtime.rpc.messages import ServerReport, Spans
from emucoll.servers.root import RootServer
from emucoll.servers.store import StoreServer
from emucoll.spans import SERVED, SpanLog
from emucoll.trace import DroppedConnections


def report_servers(
    servers: Sequence[RootServer | StoreServer],
    work: Work,
    spans: SpanLog | None = None,
    series: dict[str, list[float]] | None = None,
) -> ServerReport:
    """Return the report of the roots or the store of one process.

    `work` comes without what these count themselves (connections, retries, requests). If the server
    is a real program and not emucoll's own, `servers` is empty, and these counts stay unknown.
    `series` has the process's samples over time, if the run is recorded.
    """
    roots = [server for server in servers if isinstance(server, RootServer)]
    stores = [server for server in servers if isinstance(server, StoreServer)]
    packed_spans = None
    if spans is not None and servers:
        packed_spans = Spans(names=list(SERVED), began=0.0, **spans.packed())
    return ServerReport(
        work=msgspec.structs.replace(
            work,
            connections=sum(server.connections for server in servers) if servers else None,
            retries=sum(root.retries for root in roots) if roots else work.retries,
            requests=sum(store.state.requests for store in stores) if stores else None,
        ),
        # Unexpected clients that were turned away: the first reasons, and the number of all.
        dropped=[reason for server in servers for reason in server.dropped][
            : DroppedConnections.KEPT
        ],
        dropped_count=sum(server.dropped.in_all for server in servers),
        series=series or {},
        spans=packed_spans,
        hot_keys=[key for store in stores for key in store.state.hottest()],
    )
