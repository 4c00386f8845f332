from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Ack(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACK_COMMITTED: _ClassVar[Ack]
    ACK_LOCAL: _ClassVar[Ack]
    ACK_ARCHIVED: _ClassVar[Ack]

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_PRIMARY: _ClassVar[Consistency]
    CONSISTENCY_STALE: _ClassVar[Consistency]
ACK_COMMITTED: Ack
ACK_LOCAL: Ack
ACK_ARCHIVED: Ack
CONSISTENCY_PRIMARY: Consistency
CONSISTENCY_STALE: Consistency

class Requests(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[Request]
    def __init__(self, requests: _Optional[_Iterable[_Union[Request, _Mapping]]] = ...) -> None: ...

class Request(_message.Message):
    __slots__ = ("number", "timeout_ms", "write", "get")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    number: int
    timeout_ms: int
    write: WriteRequest
    get: GetRequest
    def __init__(self, number: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., write: _Optional[_Union[WriteRequest, _Mapping]] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ...) -> None: ...

class Replies(_message.Message):
    __slots__ = ("replies",)
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    replies: _containers.RepeatedCompositeFieldContainer[Reply]
    def __init__(self, replies: _Optional[_Iterable[_Union[Reply, _Mapping]]] = ...) -> None: ...

class Reply(_message.Message):
    __slots__ = ("number", "write", "get", "error")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    number: int
    write: WriteResponse
    get: GetResponse
    error: ErrorDetail
    def __init__(self, number: _Optional[int] = ..., write: _Optional[_Union[WriteResponse, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., error: _Optional[_Union[ErrorDetail, _Mapping]] = ...) -> None: ...

class FindPrimaryRequest(_message.Message):
    __slots__ = ("after_epoch",)
    AFTER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    after_epoch: int
    def __init__(self, after_epoch: _Optional[int] = ...) -> None: ...

class FindPrimaryResponse(_message.Message):
    __slots__ = ("is_primary", "epoch", "primary_addr", "member_addrs", "cluster_id", "cluster_number", "linked_clusters", "links_caught_up")
    IS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_ADDR_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ADDRS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NUMBER_FIELD_NUMBER: _ClassVar[int]
    LINKED_CLUSTERS_FIELD_NUMBER: _ClassVar[int]
    LINKS_CAUGHT_UP_FIELD_NUMBER: _ClassVar[int]
    is_primary: bool
    epoch: int
    primary_addr: str
    member_addrs: _containers.RepeatedScalarFieldContainer[str]
    cluster_id: str
    cluster_number: int
    linked_clusters: _containers.RepeatedScalarFieldContainer[str]
    links_caught_up: bool
    def __init__(self, is_primary: bool = ..., epoch: _Optional[int] = ..., primary_addr: _Optional[str] = ..., member_addrs: _Optional[_Iterable[str]] = ..., cluster_id: _Optional[str] = ..., cluster_number: _Optional[int] = ..., linked_clusters: _Optional[_Iterable[str]] = ..., links_caught_up: bool = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("put", "delete", "delete_range", "increment")
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    put: Put
    delete: Delete
    delete_range: DeleteRange
    increment: Increment
    def __init__(self, put: _Optional[_Union[Put, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRange, _Mapping]] = ..., increment: _Optional[_Union[Increment, _Mapping]] = ...) -> None: ...

class Put(_message.Message):
    __slots__ = ("key", "value", "ttl_ms", "lease", "rewrite", "metadata")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    REWRITE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl_ms: int
    lease: int
    rewrite: bool
    metadata: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease: _Optional[int] = ..., rewrite: bool = ..., metadata: _Optional[bytes] = ...) -> None: ...

class Increment(_message.Message):
    __slots__ = ("key", "by")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    by: int
    def __init__(self, key: _Optional[bytes] = ..., by: _Optional[int] = ...) -> None: ...

class Delete(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class DeleteRange(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("key", "exists", "version", "value", "range")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    exists: bool
    version: int
    value: bytes
    range: ScannedRange
    def __init__(self, key: _Optional[bytes] = ..., exists: bool = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., range: _Optional[_Union[ScannedRange, _Mapping]] = ...) -> None: ...

class ScannedRange(_message.Message):
    __slots__ = ("end", "lsn", "keys")
    END_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    end: bytes
    lsn: int
    keys: int
    def __init__(self, end: _Optional[bytes] = ..., lsn: _Optional[int] = ..., keys: _Optional[int] = ...) -> None: ...

class WriteRequest(_message.Message):
    __slots__ = ("conditions", "operations", "ack", "session", "sequence", "replicated", "unanswered")
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    REPLICATED_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_FIELD_NUMBER: _ClassVar[int]
    conditions: _containers.RepeatedCompositeFieldContainer[Condition]
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    ack: Ack
    session: int
    sequence: int
    replicated: bool
    unanswered: int
    def __init__(self, conditions: _Optional[_Iterable[_Union[Condition, _Mapping]]] = ..., operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., ack: _Optional[_Union[Ack, str]] = ..., session: _Optional[int] = ..., sequence: _Optional[int] = ..., replicated: bool = ..., unanswered: _Optional[int] = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("epoch", "lsn", "level", "degraded", "commit_ts_us", "incremented", "skipped", "commit_lsn")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    DEGRADED_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_US_FIELD_NUMBER: _ClassVar[int]
    INCREMENTED_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    COMMIT_LSN_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    lsn: int
    level: str
    degraded: bool
    commit_ts_us: int
    incremented: _containers.RepeatedScalarFieldContainer[int]
    skipped: _containers.RepeatedScalarFieldContainer[int]
    commit_lsn: int
    def __init__(self, epoch: _Optional[int] = ..., lsn: _Optional[int] = ..., level: _Optional[str] = ..., degraded: bool = ..., commit_ts_us: _Optional[int] = ..., incremented: _Optional[_Iterable[int]] = ..., skipped: _Optional[_Iterable[int]] = ..., commit_lsn: _Optional[int] = ...) -> None: ...

class GrantLeaseRequest(_message.Message):
    __slots__ = ("ttl_ms", "id")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    id: int
    def __init__(self, ttl_ms: _Optional[int] = ..., id: _Optional[int] = ...) -> None: ...

class KeepLeaseAliveRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class RevokeLeaseRequest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class RevokeLeaseResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Lease(_message.Message):
    __slots__ = ("id", "ttl_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    ttl_ms: int
    def __init__(self, id: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("keys", "consistency", "at_lsn", "max_lag_ms", "at_time_us", "settled")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    AT_LSN_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    AT_TIME_US_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: Consistency
    at_lsn: int
    max_lag_ms: int
    at_time_us: int
    settled: bool
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., at_lsn: _Optional[int] = ..., max_lag_ms: _Optional[int] = ..., at_time_us: _Optional[int] = ..., settled: bool = ...) -> None: ...

class KeyValue(_message.Message):
    __slots__ = ("key", "value", "version", "expiry_us", "lease", "metadata")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_US_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    expiry_us: int
    lease: int
    metadata: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., expiry_us: _Optional[int] = ..., lease: _Optional[int] = ..., metadata: _Optional[bytes] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("found", "lsn", "epoch", "age_ms", "time_us")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    found: _containers.RepeatedCompositeFieldContainer[KeyValue]
    lsn: int
    epoch: int
    age_ms: int
    time_us: int
    def __init__(self, found: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., lsn: _Optional[int] = ..., epoch: _Optional[int] = ..., age_ms: _Optional[int] = ..., time_us: _Optional[int] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("start", "end", "limit", "reverse", "keys_only", "consistency", "at_lsn", "max_lag_ms", "settled")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    AT_LSN_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    limit: int
    reverse: bool
    keys_only: bool
    consistency: Consistency
    at_lsn: int
    max_lag_ms: int
    settled: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ..., reverse: bool = ..., keys_only: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ..., at_lsn: _Optional[int] = ..., max_lag_ms: _Optional[int] = ..., settled: bool = ...) -> None: ...

class ScanPage(_message.Message):
    __slots__ = ("entries", "lsn")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[KeyValue]
    lsn: int
    def __init__(self, entries: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., lsn: _Optional[int] = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("start", "end", "since_us", "limit", "group_deletes")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    GROUP_DELETES_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    since_us: int
    limit: int
    group_deletes: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., since_us: _Optional[int] = ..., limit: _Optional[int] = ..., group_deletes: bool = ...) -> None: ...

class HistoryResponse(_message.Message):
    __slots__ = ("changes", "complete_since_us", "more")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_SINCE_US_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[KeyChange]
    complete_since_us: int
    more: bool
    def __init__(self, changes: _Optional[_Iterable[_Union[KeyChange, _Mapping]]] = ..., complete_since_us: _Optional[int] = ..., more: bool = ...) -> None: ...

class KeyChange(_message.Message):
    __slots__ = ("key", "lsn", "commit_ts_us", "value", "value_bytes", "more_keys", "last_key")
    KEY_FIELD_NUMBER: _ClassVar[int]
    LSN_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_US_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MORE_KEYS_FIELD_NUMBER: _ClassVar[int]
    LAST_KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    lsn: int
    commit_ts_us: int
    value: bytes
    value_bytes: int
    more_keys: int
    last_key: bytes
    def __init__(self, key: _Optional[bytes] = ..., lsn: _Optional[int] = ..., commit_ts_us: _Optional[int] = ..., value: _Optional[bytes] = ..., value_bytes: _Optional[int] = ..., more_keys: _Optional[int] = ..., last_key: _Optional[bytes] = ...) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("prefix", "separator", "limit", "consistency")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    SEPARATOR_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    separator: bytes
    limit: int
    consistency: Consistency
    def __init__(self, prefix: _Optional[bytes] = ..., separator: _Optional[bytes] = ..., limit: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("node_id", "children", "total", "unlisted", "complete", "log_bytes", "log_readers")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOG_READERS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    children: _containers.RepeatedCompositeFieldContainer[ChildUsage]
    total: ChildUsage
    unlisted: int
    complete: bool
    log_bytes: int
    log_readers: _containers.RepeatedCompositeFieldContainer[LogReader]
    def __init__(self, node_id: _Optional[int] = ..., children: _Optional[_Iterable[_Union[ChildUsage, _Mapping]]] = ..., total: _Optional[_Union[ChildUsage, _Mapping]] = ..., unlisted: _Optional[int] = ..., complete: bool = ..., log_bytes: _Optional[int] = ..., log_readers: _Optional[_Iterable[_Union[LogReader, _Mapping]]] = ...) -> None: ...

class ChildUsage(_message.Message):
    __slots__ = ("name", "is_prefix", "stored_bytes", "live_keys", "live_bytes", "counted")
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LIVE_KEYS_FIELD_NUMBER: _ClassVar[int]
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    COUNTED_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    is_prefix: bool
    stored_bytes: int
    live_keys: int
    live_bytes: int
    counted: bool
    def __init__(self, name: _Optional[bytes] = ..., is_prefix: bool = ..., stored_bytes: _Optional[int] = ..., live_keys: _Optional[int] = ..., live_bytes: _Optional[int] = ..., counted: bool = ...) -> None: ...

class LogReader(_message.Message):
    __slots__ = ("kind", "description", "bytes")
    KIND_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    kind: str
    description: str
    bytes: int
    def __init__(self, kind: _Optional[str] = ..., description: _Optional[str] = ..., bytes: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("from_lsn", "prefix", "to_lsn", "history")
    FROM_LSN_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    TO_LSN_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    from_lsn: int
    prefix: bytes
    to_lsn: int
    history: bytes
    def __init__(self, from_lsn: _Optional[int] = ..., prefix: _Optional[bytes] = ..., to_lsn: _Optional[int] = ..., history: _Optional[bytes] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("lsn", "epoch", "commit_ts_us", "operations", "history", "is_expiry")
    LSN_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_US_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    IS_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    lsn: int
    epoch: int
    commit_ts_us: int
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    history: bytes
    is_expiry: bool
    def __init__(self, lsn: _Optional[int] = ..., epoch: _Optional[int] = ..., commit_ts_us: _Optional[int] = ..., operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., history: _Optional[bytes] = ..., is_expiry: bool = ...) -> None: ...

class ErrorDetail(_message.Message):
    __slots__ = ("code", "primary", "epoch", "current", "message", "reason")
    CODE_FIELD_NUMBER: _ClassVar[int]
    CLASS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: str
    primary: str
    epoch: int
    current: CurrentKey
    message: str
    reason: str
    def __init__(self, code: _Optional[str] = ..., primary: _Optional[str] = ..., epoch: _Optional[int] = ..., current: _Optional[_Union[CurrentKey, _Mapping]] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., **kwargs) -> None: ...

class CurrentKey(_message.Message):
    __slots__ = ("condition", "version", "value")
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    condition: int
    version: int
    value: bytes
    def __init__(self, condition: _Optional[int] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
