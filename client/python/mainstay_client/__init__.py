"""The client of Mainstay. It finds the primary, retries through a failover, and executes each write at most once.

with Client("db1:7400,db2:7400,db3:7400") as db:
    db.put("order/1", b"paid", ack="archived")

`AsyncClient` has the same calls for asyncio.
"""

from ._async_client import AsyncChanges, AsyncClient, AsyncEntries, AsyncLease, AsyncLock, AsyncTransaction
from ._client import Changes, Client, Entries, Lease, Lock, Transaction
from ._errors import ConditionFailed, Current, Error, Indeterminate, NeverRetry, NotExecuted
from ._read import Entry
from ._tls import Tls
from ._watch import Change, Delete, DeleteRange, Operation, Put
from ._write import Ack, Condition, Write, Written

__version__ = "0.9.0"

__all__ = [
    "Ack",
    "AsyncChanges",
    "AsyncClient",
    "AsyncEntries",
    "AsyncLease",
    "AsyncLock",
    "AsyncTransaction",
    "Change",
    "Changes",
    "Client",
    "Condition",
    "ConditionFailed",
    "Current",
    "Delete",
    "DeleteRange",
    "Entries",
    "Entry",
    "Error",
    "Indeterminate",
    "Lease",
    "Lock",
    "NeverRetry",
    "NotExecuted",
    "Operation",
    "Put",
    "Tls",
    "Transaction",
    "Write",
    "Written",
]
