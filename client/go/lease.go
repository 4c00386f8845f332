package mainstay

import (
	"context"
	"encoding/json"
	"sync"
	"sync/atomic"
	"time"
)

// A Lease keeps keys alive as long as this client renews it, which it does in the background.
type Lease struct {
	client  *Client
	id      string
	ttl     time.Duration
	renewed atomic.Pointer[time.Time] // the moment before the last successful request was sent
	life    context.Context
	end     context.CancelFunc
	revoke  func() error
}

// Lease creates a lease with a time to live from one second to one day. The context applies only to the creation.
func (c *Client) Lease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	began := time.Now()
	done, err := c.send(ctx, request{method: "POST", path: "/v1/leases?ttl=" + formatDuration(ttl)})
	if err != nil {
		return nil, err
	}
	var granted struct{ ID string }
	if err := json.Unmarshal(done.body, &granted); err != nil {
		return nil, err
	}
	lease := &Lease{client: c, id: granted.ID, ttl: ttl}
	lease.renewed.Store(&began)
	lease.life, lease.end = context.WithCancel(c.life)
	lease.revoke = sync.OnceValue(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_, err := c.send(ctx, request{method: "DELETE", path: "/v1/leases/" + granted.ID, isWrite: true})
		return err
	})
	go lease.renew()
	go func() {
		// Timers stand still while the machine is suspended, so one timer for the end is not enough.
		for lease.Alive() {
			sleep(lease.life, min(ttl/20, time.Second))
		}
	}()
	return lease, nil
}

// Context returns a context that is canceled before the cluster can end the lease.
func (l *Lease) Context() context.Context { return l.life }

// Alive returns whether the lease certainly still exists. A lost lease stays lost.
func (l *Lease) Alive() bool {
	renewed := *l.renewed.Load()
	// Only the wall clock includes a suspension. The margin is for the interval of the checks.
	if max(time.Since(renewed), time.Since(renewed.Round(0))) >= l.ttl-l.ttl/10 {
		l.end()
	}
	return l.life.Err() == nil
}

// Revoke ends the lease, and deletes its keys. It waits for at most 5 s, and otherwise lets the lease expire.
func (l *Lease) Revoke() error {
	l.end()
	return l.revoke()
}

func (l *Lease) renew() {
	for l.Alive() {
		sleep(l.life, l.ttl/3-time.Since(*l.renewed.Load()))
		began := time.Now()
		_, err := l.client.send(l.life, request{method: "POST", path: "/v1/leases/" + l.id, isUrgent: true})
		if err == nil && l.Alive() {
			l.renewed.Store(&began)
		} else if !refusedWith(err, "TIMEOUT") {
			break
		}
	}
	// Others need not wait for a lease that this client has given up.
	_ = l.Revoke()
}
