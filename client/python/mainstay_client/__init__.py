"""The client of Mainstay. It finds the primary, retries through a failover, and executes each write at most once.

with Client("db1:7400,db2:7400,db3:7400") as db:
    db.put("order/1", b"paid", ack="archived")
"""

from ._client import Client
from ._errors import ConditionFailed, Current, Error, Indeterminate, NeverRetry, NotExecuted
from ._read import Entries, Entry
from ._tls import Tls
from ._watch import Change, Changes, Delete, DeleteRange, Operation, Put
from ._write import Ack, Condition, Write, Written

__all__ = [
    "Ack",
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
    "NeverRetry",
    "NotExecuted",
    "Operation",
    "Put",
    "Tls",
    "Write",
    "Written",
]
