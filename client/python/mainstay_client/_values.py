"""Converts and checks the arguments of calls."""

import math
from datetime import date, datetime, timedelta, timezone

Bytes = str | bytes | bytearray | memoryview
"""A key or a value. A text is encoded as UTF-8."""

Seconds = float | timedelta

TIMEOUT_MAX = 3600
"""The longest timeout of a call. The cluster forgets a session after an hour, and would execute a later retry again."""

WAIT_MAX = 1e9
"""The longest timeout of a wait that is not a call, in seconds."""

_UNIX_DAY = date(1970, 1, 1).toordinal()


def to_bytes(data: Bytes, what: str) -> bytes:
    if isinstance(data, str):
        return data.encode()
    # `bytes(5)` would be five zeros.
    if not isinstance(data, (bytes, bytearray, memoryview)):
        raise TypeError(f"the {what} must be str or bytes, not {type(data).__name__}")
    return bytes(data)


def to_seconds(time: Seconds, what: str, maximum: float) -> float:
    seconds = time.total_seconds() if isinstance(time, timedelta) else time
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"{what} must be a number of seconds or a timedelta, not {type(time).__name__}")
    if not 0 < seconds <= maximum:
        raise ValueError(f"{what} must be more than 0 and at most {maximum:.0f} seconds, not {seconds}")
    return seconds


def to_timeout(timeout: Seconds | None, default: float) -> float:
    return default if timeout is None else to_seconds(timeout, "timeout", TIMEOUT_MAX)


def to_wait(timeout: Seconds) -> float:
    """Accepts 0. That still waits a moment, so that a loop with it lets the client's tasks run."""
    is_zero = timeout in (0, timedelta(0)) and timeout is not False
    return 0.001 if is_zero else to_seconds(timeout, "timeout", WAIT_MAX)


def to_ttl_ms(ttl: Seconds) -> int:
    """Rounds up, because 0 means that the key does not expire."""
    return max(math.ceil(to_seconds(ttl, "ttl", 1e11) * 1000), 1)


def to_integer(number: int, what: str, minimum: int = 0) -> int:
    if isinstance(number, bool) or not isinstance(number, int):
        raise TypeError(f"{what} must be an int, not {type(number).__name__}")
    if not minimum <= number < 1 << 63:
        raise ValueError(f"{what} must be at least {minimum} and less than 2**63, not {number}")
    return number


def prefix_end(prefix: bytes) -> bytes:
    """Returns the first key after those with a prefix. Empty means the end of the keyspace."""
    end = prefix.rstrip(b"\xff")
    return end[:-1] + bytes([end[-1] + 1]) if end else b""


def from_unix_us(time_us: int) -> datetime:
    # Some versions of Python 3.13 crash if a destructor creates a `timedelta` while the interpreter exits.
    seconds, microsecond = divmod(time_us, 1_000_000)
    days, second = divmod(seconds, 86_400)
    day = date.fromordinal(_UNIX_DAY + days)
    return datetime(
        day.year, day.month, day.day, second // 3600, second // 60 % 60, second % 60, microsecond, timezone.utc
    )
