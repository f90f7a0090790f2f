"""The registry of fuzz targets."""

from collections.abc import Callable

from tools.fuzzing import clients, disk, gateway, ports, state, wire

Check = Callable[[bytes], None]

TARGETS: dict[str, Check] = {
    check.__name__: check
    for check in (
        *(wire.boxes, wire.arguments, wire.answers, wire.peer_messages, wire.partition_map),
        *(
            state.operations,
            state.configurations,
            state.sessions,
            state.coordination,
            state.cluster_rows,
            state.settings,
            state.snapshots,
        ),
        *(disk.stored_records, disk.identity, disk.pages),
        *(clients.client_connections, clients.statuses, clients.lines, clients.options),
        *(ports.solo_server, ports.clustered_server, ports.manager, ports.peers),
        *(gateway.resp_requests, gateway.redis_commands),
    )
}
