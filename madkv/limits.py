"""All limits that are not options, with their units. Assertions at the end check how they depend on each other."""

KIB = 1024
MIB = 1024 * KIB

# --- Keys and values -------------------------------------------------------------------------------------------------
KEY_BYTES_MIN = 1
KEY_BYTES_MAX = 511
"""LMDB's limit for keys. It also holds where keys are only in memory, so that all servers accept the same keys."""
VALUE_BYTES_MAX = 1 * MIB
CLIENT_ID_BYTES = 16

# --- Boxes -----------------------------------------------------------------------------------------------------------
AMP_NAME_BYTES_MAX = 255
AMP_VALUE_BYTES_MAX = 65_535
"""AMP's limit for one value. Longer byte strings are split over several fields (`madkv.wire.boxes`)."""
BOX_BYTES_MAX = 2 * MIB
"""The size of one box, including names and lengths. If a box is longer, its connection is closed."""
BOX_FIELDS_MAX = 128
"""Without this limit, a box of tiny fields would take much longer to parse than one of large fields."""
BOX_SECONDS_MAX = 30.0
"""If a box is still incomplete after this time, its connection is closed."""

# --- Connections -----------------------------------------------------------------------------------------------------
CONNECTIONS_MAX = 12_000
"""Connections to a node's port for clients. Further ones are closed at once. The limit is lower if the system does not
allow the process that many open files."""
TLS_CONNECTIONS_MAX = 6_000
"""The same with TLS. An idle connection then takes ten times the memory."""
TLS_CONNECTION_BYTES = 44 * KIB
"""The measured memory of an idle connection with TLS: OpenSSL's buffers, and the other side's certificate."""
NODE_MEMORY_BYTES = 512 * MIB
"""The memory that a node needs at most, whatever its connections do. This does not include the pages of its files, nor
the data of sessions and scans, which have their own limits."""
FILES_RESERVED = 576
"""Open files that are reserved for everything except clients' connections: the store, the log, libraries, ports,
connections between replicas, connections without an accepted certificate, and HTTP connections."""
CONNECTIONS_MIN = 64
"""If the open files do not suffice for this many connections, the node does not start."""
BUFFERED_BYTES_MAX = 128 * MIB
"""Data of all connections to a port that is not dealt with yet: partial boxes, boxes that wait, and unread answers.
Beyond this, connections are closed. Those that have made no progress for longest come first."""
UNSENT_BYTES_MAX = 16 * MIB
"""Answers that one client has not read yet. Beyond this, its connection is closed."""
UNTHROTTLED_CONNECTIONS_MAX = 8
LONG_BOX_BYTES_PER_SECOND = 32 * MIB
LONG_BOX_BURST_SECONDS = 0.01
"""If more than UNTHROTTLED_CONNECTIONS_MAX connections hold data, a port limits how fast it reads boxes that take
several reads: all of them together at LONG_BOX_BYTES_PER_SECOND, and at most LONG_BOX_BURST_SECONDS ahead of that pace.
So long boxes take turns, and short ones do not wait long.
"""
LONG_BOX_BYTES = 32 * KIB
"""A partial box is long if this much of it has arrived."""
HANDSHAKE_SECONDS_MAX = 30.0
"""How long a new connection may send nothing."""
IDLE_SECONDS_MAX = 3600.0
"""How long a connection may send nothing after its first data."""
UNREAD_SECONDS_MAX = 60.0
"""How long a client may read nothing while answers wait for it."""
EVICT_IDLE_SECONDS = 10.0
"""When all connections are in use, an idle one may be closed for a new one. It must have been idle for this long, and
belong to the host with the most connections. If the new one is from another host, that host must have fewer than half
as many."""
EVICT_BATCH_MAX = 16
EVICT_SCAN_SECONDS = 1.0
"""A search for such connections returns at most EVICT_BATCH_MAX, and the next one starts EVICT_SCAN_SECONDS later at
the earliest. It looks at all connections, which takes about 10 ms for 12,000."""
SWEEP_SECONDS = 10.0
"""The interval at which all connections are checked. The time limits above are only as precise as this."""
TRANSIENT_SECONDS_MAX = 10.0
"""Trouble that usually passes by itself, such as a peer that restarts, is a warning if it lasts for this time."""
LEADERLESS_LOG_SECONDS = 5.0
"""A replica logs a line after this time without a leader, and then whenever the time has doubled."""
LOG_THROTTLE_SECONDS = 1.0
"""The shortest time between two log lines about connections that were refused or closed because of a limit."""

# --- Peers -----------------------------------------------------------------------------------------------------------
PEER_BOX_BYTES_MAX = 4 * MIB
"""One box between replicas. It carries 1 MiB of entries or of a snapshot, plus the last entry or pair, which may exceed
that."""
PEER_BUFFER_BYTES_MAX = 16 * MIB
"""Data that waits to be sent to one peer. Beyond this, messages are dropped."""
PEER_CONNECT_SECONDS_MAX = 1.0
PEER_HELLO_SECONDS_MAX = 2.0
"""How long an attempt to connect to a peer may take, and then the answer to PeerHello."""
PEER_UNACKNOWLEDGED_SECONDS_MAX = 2.0
"""If the peer's machine does not acknowledge data within this time, the connection is closed and a new one is tried."""
PEER_REFUSALS_KEPT = 16
"""How many log lines about refused peers are remembered, so that each is logged once."""
UNIDENTIFIED_SECONDS_MAX = 10.0
"""How long a connection to a replica may take to identify itself."""
UNIDENTIFIED_MAX = 64
"""Connections to a replica that have not identified themselves yet. For a further one, the oldest is closed."""
UNIDENTIFIED_BOX_BYTES_MAX = 256 * KIB
"""One box on such a connection. An Introduce with the most servers and split keys fits."""
MEMBER_CONNECTIONS_MAX = 4
"""Connections in the name of one replica, each from another disk. For a further one, the oldest is closed."""

# --- TLS --------------------------------------------------------------------------------------------------------------
TLS_HANDSHAKE_SECONDS_MAX = 5.0
"""How long it may take until the other side's certificate is accepted."""
TLS_UNVERIFIED_MAX = 128
"""Connections to one port without an accepted certificate. For a further one, the oldest is closed."""
TLS_REFUSALS_KEPT = 64
"""How many refusals a port remembers, so that each is logged once for each host."""
CERTIFICATE_DAYS_MIN = 30
CERTIFICATE_FRACTION_MIN = 0.1
"""A node warns when its certificate is valid for fewer days than this, and for less than this part of its lifetime."""

# --- Scans -----------------------------------------------------------------------------------------------------------
SCAN_PAGE_BYTES = 256 * KIB
"""A page ends with the pair that reaches this size. So it exceeds the size by less than one pair."""
SCAN_PAGE_PAIRS = 4096
"""A page also ends after this many pairs. Otherwise a page of tiny pairs would block the server for too long."""
SCAN_PAGE_KEYS_WALKED = 16_384
"""Keys that are examined for a page, including those that did not exist when the cut was made. A page that reaches this
limit may be empty."""
SCAN_CURSORS_PER_CONNECTION_MAX = 64
SCAN_CURSORS_MAX = 1024
SCAN_CURSOR_SECONDS_MAX = 60.0
"""How long a cut is kept for a client that does not ask for the next page."""
SCAN_CURSOR_SECONDS_MIN = 10.0
"""How long a cut is kept at least, even if another scan needs its place. A busy client may take this long."""
SCAN_UNDO_BYTES_MAX = 64 * MIB
"""Old values that are kept for all open cuts together. Beyond this, the oldest cut is closed and its scan starts
again."""

# --- Backups ---------------------------------------------------------------------------------------------------------
BACKUPS_MAX = 2
"""Backups of one server at a time. Each keeps a state of the store open, with all pages that were in use then."""
BACKUP_SECONDS_MAX = 1800.0
BACKUP_IDLE_SECONDS_MAX = 30.0
"""How long it may take to read a partition, and how long the client may wait before it calls again."""
BACKUP_GROWTH_BYTES = 1024 * MIB
"""During a backup, every write makes the data file grow. The backup ends when the file has grown by more than this, and
to more than twice its size."""

# --- Work in flight --------------------------------------------------------------------------------------------------
CALLS_MAX = 16_384
CALL_BYTES_MAX = 48 * MIB
"""Calls in flight on all connections, and the bytes of their requests. Beyond either, a call is answered Busy."""
CALLS_PER_CONNECTION_MAX = 1024
CALL_BYTES_PER_CONNECTION_MAX = 8 * MIB
"""The same for one connection. At the limit, the node stops reading from it. If many connections have calls in flight,
the limit is lower: each may use only a share of what is left. So a connection without calls can always make one."""
CALLS_SHARE = CALLS_MAX // CALLS_PER_CONNECTION_MAX - 1
CALL_BYTES_SHARE = CALL_BYTES_MAX // CALL_BYTES_PER_CONNECTION_MAX - 1
"""A connection may use 1/CALLS_SHARE of the calls that are left, and 1/CALL_BYTES_SHARE of the bytes. If it is the only
one with calls, that is exactly its limit above."""

READ_KEYS_MAX = 64
"""Keys in one Read. A server reads them in less than a millisecond if they are in memory."""
LARGE_CALL_BYTES = 64 * KIB
LARGE_PAUSE_FACTOR_MAX = 4
LARGE_PAUSE_SECONDS_MAX = 0.5
"""A call of at least LARGE_CALL_BYTES is large. While other connections have small calls in flight, large calls run one
at a time, with a pause after each. `madkv.rpc.backpressure` describes how these limits determine the pause."""

# --- HTTP: status page, probes and metrics of a daemon ----------------------------------------------------------------
HTTP_CONNECTIONS_MAX = 64
HTTP_HEADERS_MAX = 64
HTTP_REQUEST_SECONDS_MAX = 20.0
"""How long a client may take to send a request, from the start of the connection or the end of the last answer, and how
long it may leave an answer unread. Twisted limits the request line and headers to 16 KiB. Bodies are refused."""
METRICS_SECONDS = 0.25
"""How long the same metrics are used for all requests. It takes milliseconds to make them."""

# --- A cluster -------------------------------------------------------------------------------------------------------
REPLICAS_MAX = 9
"""Replicas of one group, whether managers or servers."""
PARTITIONS_MAX = 50
HOST_CHARACTERS_MAX = 253
"""The host in an address. This is the limit of DNS."""

READY_LAG_ENTRIES_MAX = 10_000
"""If a replica is further behind, it is not ready. Load alone never causes such a lag."""
TRANSFER_LAG_ENTRIES_MAX = 1000
"""If a replica is further behind, its cluster is unwell, and leadership is not transferred to it: it would refuse calls
until it has caught up."""

# --- The replica ------------------------------------------------------------------------------------------------------
ENTRY_BYTES_MAX = 1 * MIB
ENTRY_WRITES_MAX = 256
ENTRY_LONG_WRITES_MAX = 64
ENTRY_READS_MAX = 32
"""Writes that share a log entry. While a replica applies them, it does nothing else. ENTRY_LONG_WRITES_MAX applies if
the store has values of more than about 2 KB: to look up the key of each may take a read of the disk. ENTRY_READS_MAX
applies to transactions and range deletes, and to swaps in such a store. They may read an old value of 1 MiB each."""
UNCOMMITTED_BYTES_MAX = 64 * MIB
"""Proposals of a leader that are not committed yet. Beyond this, a call is answered Busy."""
FLUSH_BYTES = 16 * MIB
FLUSH_ROWS = 16_384
"""Applied writes are flushed to the tables on disk when they reach this many bytes of pairs or recorded answers, or
this many rows of pairs or sessions. A key that was written a hundred times is one row."""
REPLAY_BYTES = 64 * MIB
FLUSH_WRITES = 65_536
"""They are also flushed when they reach this many bytes or writes in the log, even if all were to the same keys. A
restart applies them again."""
LOG_BYTES_KEPT = 64 * MIB
LOG_ENTRIES_KEPT = 100_000
"""When the log is cut, about this much is kept for followers that are behind."""
LOG_BYTES_HELD_MAX = 1024 * MIB
"""The most that is kept for followers that need older entries, or a quarter of the data if that is more. If a snapshot
needs more than this, sending it is given up. It would keep old pages of the store in use for as long, and its receiver
is probably slower than writes arrive."""

# --- Watches ---------------------------------------------------------------------------------------------------------
CHANGES_BYTES_MAX = 32 * MIB
CHANGE_OVERHEAD_BYTES = 200
"""The memory for the latest changes, which a replica keeps for watchers: keys, values, and this overhead for each."""
CHANGES_SCANNED_MAX = 4096
"""Changes that are examined for one answer. This takes a few hundred microseconds."""
WATCH_SECONDS_MAX = 10
"""How long a server waits for a change before it answers that there was none."""
WATCHES_MAX = 16_384
"""Watches of one server that wait for a change. For one connection, CALLS_PER_CONNECTION_MAX is the limit."""

# --- Sessions --------------------------------------------------------------------------------------------------------
SESSION_CALLS_MAX = 1024
"""Calls in flight in one client's session. Limits that decide outcomes are in `levels.py`."""
SESSIONS_PER_CONNECTION_MAX = 64
"""Clients for which one connection may open a session. Each client has one session at a time."""

# --- Transactions, leases and range deletes. Limits that decide outcomes are in `levels.py`. -------------------------
TRANSACTION_BYTES_MAX = VALUE_BYTES_MAX
"""An encoded transaction: all that it writes, and for each read the key and 29 bytes."""
TRANSACTION_READ_BYTES_MAX = 8 * MIB
"""Data that a transaction has read. Each replica reads it again to check it."""
TURN_SECONDS_MAX = 0.25
"""How long a transaction in its turn keeps other writes to its keys waiting."""
TURN_WAIT_SECONDS = 1.0
"""How long a server waits before it answers that a turn has not begun. The client asks again, and keeps its place."""
TURN_STREAK_SECONDS = 0.1
"""If turns have followed each other for this long, their keys then stay open for a quarter of that time."""
TURNS_MAX = 1024
TURN_RANGE_KEYS = 16
"""Keys of all turns of one server, including those that wait. A range counts as TURN_RANGE_KEYS, since each write is
compared with it. Further transactions are tried without a turn."""
TURN_RANGES_MAX = 16
"""Keys and ranges that one turn is for."""
RANGE_DELETE_PAIRS_MAX = 1000
"""Pairs that one log entry deletes of a range. The client sends further range deletes for the rest."""
SETTLE_STEPS_MAX = 1000
"""Steps in one Settle, which ends parts of transactions across groups."""
LEASE_SECONDS_MIN = 1
LEASE_SECONDS_MAX = 86_400
EXPIRY_SECONDS_MAX = 31 * 86_400
"""The life of a key that expires by itself. It lives for at least LEASE_SECONDS_MIN."""
TOKEN_MAX = 2**62
"""The highest value to which a client may raise the token counter. From there, the counter never reaches its end."""

# --- Client ----------------------------------------------------------------------------------------------------------
CONNECT_SECONDS_MAX = 2.0
NEXT_ADDRESS_SECONDS = 0.25
"""How long to wait for one address of a host before trying the next one (RFC 8305)."""
ATTEMPT_SECONDS_MAX = 5.0
"""How long a call waits for the next byte from the server. Then its connection is closed, and the same call is tried
again. A large call may take longer, see SLOWEST_BYTES_PER_SECOND."""
FIRST_ATTEMPT_SECONDS = 1.5
"""The same for the first try in a cluster, where another replica may answer. After each time-out it doubles, up to
ATTEMPT_SECONDS_MAX. Otherwise a server that is only slow could never answer in time."""
SLOWEST_BYTES_PER_SECOND = 64 * KIB
"""The slowest link for which large calls get enough time. On a slower one, they may start again and again."""
MAP_REFRESH_SECONDS_MIN = 3.0
MAP_REFRESH_SECONDS_MAX = 10.0
"""How long a call waits for a group before its client asks for the partition map again: the first time, and at most.
This is longer than an election. The failed machine may also have been a manager's, and it takes time to ask that
one."""
RETRY_SECONDS_MIN = 0.05
RETRY_SECONDS_MAX = 1.0
ELECTION_RETRY_SECONDS_MAX = 0.2
"""The longest wait while a replica answers that it is not the leader. An election takes about a second, so longer waits
could double the time until the client finds the new leader."""
CONFLICT_SECONDS_MIN = 0.002
CONFLICT_SECONDS_MAX = 0.1
"""The longest wait of a transaction after its first conflict, and after many. Other clients continue meanwhile, so a
transaction that waits longer may starve."""
NOTICE_THROTTLE_SECONDS = 60.0
"""The shortest time between two equal notices about a busy group."""
LOCK_ATTEMPT_SECONDS = 5.0
"""How long one attempt to get a lock may take, even if the client does not want to wait. A replica whose machine has
failed costs CONNECT_SECONDS_MAX."""
CONTENDED_SECONDS = 1.0
"""How long after a conflict the client's next transactions take a turn for the same keys at once."""
CONTENDED_MAX = 64
"""Keys and ranges for which a client remembers that."""
LOCK_POLL_SECONDS = 0.5
"""The interval at which the holder of a lock looks whether a server without managers is still there."""
RELEASE_SECONDS_MAX = 3.0
"""How long a client tries to release a lock or a lease. After that, it lets the lease expire."""
BUSY_ATTEMPTS_MAX = 4
"""After this many Busy answers, a call tries another replica, which names the leader if the busy one does not lead."""
OUT_OF_FILES_SECONDS = 5.0
"""How long a call waits until its process can open a file for a connection. Then it fails."""
CLOSE_SECONDS_MAX = 1.0
"""How long a client that stops tries to close its sessions."""
LINE_BYTES_MAX = 2 * MIB
"""One line of the line interface."""

PAIR_OVERHEAD_BYTES = 6
PAGE_BYTES_MAX = SCAN_PAGE_BYTES + SCAN_PAGE_PAIRS * PAIR_OVERHEAD_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX
"""An encoded page: SCAN_PAGE_BYTES, and the pair that reaches this size."""
BOX_OVERHEAD_BYTES = 4 * KIB
CHANGES_RESPONSE_BYTES_MAX = BOX_BYTES_MAX - BOX_OVERHEAD_BYTES
"""Changes in one answer to a watcher. If a single log entry changes more, watchers have to read all pairs again."""
CALL_OVERHEAD_BYTES = KIB
"""A generous estimate of what a call adds to the log in addition to its key and value."""
assert PAGE_BYTES_MAX + BOX_OVERHEAD_BYTES <= BOX_BYTES_MAX
assert PAGE_BYTES_MAX // AMP_VALUE_BYTES_MAX + 8 <= BOX_FIELDS_MAX
assert 2 * KEY_BYTES_MAX + VALUE_BYTES_MAX + BOX_OVERHEAD_BYTES <= LINE_BYTES_MAX
assert CALLS_PER_CONNECTION_MAX <= SESSION_CALLS_MAX <= CALLS_MAX
assert CALLS_PER_CONNECTION_MAX * (CALLS_SHARE + 1) == CALLS_MAX
assert CALL_BYTES_PER_CONNECTION_MAX * (CALL_BYTES_SHARE + 1) == CALL_BYTES_MAX
assert TLS_CONNECTIONS_MAX * TLS_CONNECTION_BYTES + BUFFERED_BYTES_MAX < NODE_MEMORY_BYTES * 4 // 5
assert CONNECTIONS_MIN < TLS_CONNECTIONS_MAX < CONNECTIONS_MAX < CALLS_MAX, "each connection may have a call in flight"
assert (
    UNIDENTIFIED_MAX
    + MEMBER_CONNECTIONS_MAX * (REPLICAS_MAX - 1)
    + REPLICAS_MAX
    + 2 * TLS_UNVERIFIED_MAX  # one port for clients and one for peers
    + 2 * HTTP_CONNECTIONS_MAX  # and as many connections to other nodes, to ask for their status
    + EVICT_BATCH_MAX  # they stay open until the reactor's next turn
) <= FILES_RESERVED - 64, "connections that reach all these limits still leave files for the node itself"
assert VALUE_BYTES_MAX + BOX_OVERHEAD_BYTES <= CALL_BYTES_PER_CONNECTION_MAX
assert LONG_BOX_BYTES < LARGE_CALL_BYTES < VALUE_BYTES_MAX
assert LARGE_PAUSE_SECONDS_MAX < FIRST_ATTEMPT_SECONDS
assert CALL_BYTES_MAX + CALLS_MAX * CALL_OVERHEAD_BYTES <= UNCOMMITTED_BYTES_MAX, "calls alone do not reach it"
assert UNSENT_BYTES_MAX + BOX_BYTES_MAX <= BUFFERED_BYTES_MAX // 4
assert VALUE_BYTES_MAX / SLOWEST_BYTES_PER_SECOND < BOX_SECONDS_MAX
assert ATTEMPT_SECONDS_MAX < SWEEP_SECONDS < HANDSHAKE_SECONDS_MAX < UNREAD_SECONDS_MAX < IDLE_SECONDS_MAX
assert 2 * PARTITIONS_MAX * KEY_BYTES_MAX + PARTITIONS_MAX * REPLICAS_MAX * (HOST_CHARACTERS_MAX + 16) <= (
    UNIDENTIFIED_BOX_BYTES_MAX - BOX_OVERHEAD_BYTES
)
assert LOG_BYTES_KEPT < LOG_BYTES_HELD_MAX
assert PEER_BOX_BYTES_MAX // AMP_VALUE_BYTES_MAX + 8 <= BOX_FIELDS_MAX
assert PEER_CONNECT_SECONDS_MAX <= RETRY_SECONDS_MAX, "a peer that is reachable again is connected in about this time"
assert RETRY_SECONDS_MAX < FIRST_ATTEMPT_SECONDS <= ATTEMPT_SECONDS_MAX
assert TURN_WAIT_SECONDS + TURN_SECONDS_MAX < FIRST_ATTEMPT_SECONDS
assert SCAN_PAGE_PAIRS <= SCAN_PAGE_KEYS_WALKED
assert BACKUP_IDLE_SECONDS_MAX < BACKUP_SECONDS_MAX
