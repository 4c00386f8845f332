package mainstay

import (
	"cmp"
	"context"
	"errors"
	"net/url"
	"time"
)

// A Lock is a key with a lease. It excludes the holders of all Mainstay clients.
type Lock struct {
	*Lease
	Key   string
	Token uint64 // the fencing token, which is higher than that of every earlier holder
}

// Condition requires that this is still the holder. Pass it with each write, because a holder can be paused.
func (l *Lock) Condition() Condition { return HasVersion(l.Key, l.Token) }

// Unlock releases the lock, as [Lease.Revoke] does.
func (l *Lock) Unlock() error { return l.Revoke() }

// A lockQueue lets only one of a client's waiters claim a lock.
type lockQueue struct {
	turn    chan struct{}
	waiters int
}

// Lock waits until it has the lock, the context ends, or an outage outlasts the client's timeout.
// If the process dies, the lock is free after its time to live.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	queue := c.countWaiter(key, 1)
	defer c.countWaiter(key, -1)
	select {
	case queue.turn <- struct{}{}:
		defer func() { <-queue.turn }()
	case <-ctx.Done():
		return nil, c.endedBy(ctx)
	}
	for {
		lease, err := c.Lease(ctx, ttl)
		if err != nil {
			return nil, err
		}
		token, err := c.claim(ctx, key, lease)
		if err == nil && lease.Alive() {
			return &Lock{Lease: lease, Key: key, Token: token}, nil
		}
		// A claim with an unknown outcome ends with its lease, so the lock was not taken.
		lease.end()
		if failure, ok := errors.AsType[*Error](err); ok {
			failure.isIndeterminate = false
		}
		if err != nil && !refusedWith(err, "LEASE_GONE") {
			return nil, err
		}
	}
}

func (c *Client) countWaiter(key string, change int) *lockQueue {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	queue := cmp.Or(c.queues[key], &lockQueue{turn: make(chan struct{}, 1)})
	c.queues[key] = queue
	if queue.waiters += change; queue.waiters == 0 {
		delete(c.queues, key)
	}
	return queue
}

// claim waits until it has created the key, and returns the key's version.
func (c *Client) claim(ctx context.Context, key string, lease *Lease) (uint64, error) {
	for {
		// No failover may lose the claim, also in mode async.
		written, err := c.Put(ctx, key, nil, WithLease(lease), If(Absent(key)), Ack("replicated"))
		if !errors.Is(err, ErrConditionFailed) {
			return written.LSN, err
		}
		// The holder may have left since the claim.
		found, err := c.read(ctx, getRequest([]byte(key)), url.Values{})
		if err != nil {
			return 0, err
		}
		if len(found.Entries) > 0 {
			for change, err := range c.Watch(ctx, Selection{Key: key, After: found.LSN}) {
				if err != nil {
					// The next claim shows whether the problem lasts.
					sleep(ctx, pauseMax)
				} else if change.Operations[len(change.Operations)-1].Kind != "put" {
					break
				}
			}
		}
	}
}
