"""Buys one of ten seats: python tickets.py BUYER ENDPOINT..."""

import sys

from mainstay_client import Client, Condition, ConditionFailed


def main(buyer: str, *endpoints: str) -> None:
    with Client(endpoints or None) as db:
        for number in range(1, 11):
            seat = f"seat/{number:02}"
            try:
                # After a failover, the retry gets the result of the first attempt, so a buyer never gets two seats.
                db.put(seat, buyer, condition=Condition.absent(seat))
            except ConditionFailed:
                continue
            print(f"{seat} sold to {buyer}")
            return
    print(f"no seat for {buyer}")


main(*sys.argv[1:])
