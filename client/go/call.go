package mainstay

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"
)

const (
	// silence is the time without a response after which the next node gets an attempt. A frozen node gives no error.
	silence = 500 * time.Millisecond
	// uploadTime extends that time for each byte of the request.
	uploadTime = 250 * time.Nanosecond
	pauseMax   = 200 * time.Millisecond
	// Further calls wait for their turn. A burst would otherwise slow down the nodes until they seem silent.
	callsMax = 128
	// searchSeconds is the time between two steps of the search for the primary.
	searchSeconds = 3
)

// A call has the attempts of one request. They stay open until one decides the outcome, so a slow request is never
// interrupted. Each node has at most one open attempt.
type call struct {
	*Client
	request
	ended      chan *attempt
	isOpen     []bool // for each node
	isWrong    []bool // for each node
	next       int    // the node for the next attempt
	attempts   int
	doubts     []int // the numbers of the attempts that may be executed, in ascending order
	timer      *time.Timer
	patience   time.Duration
	lastFailed *Error
}

// send returns the attempt that has succeeded.
func (c *Client) send(ctx context.Context, r request) (*attempt, error) {
	if c.cluster.Load() == nil {
		// Otherwise, the attempts of the first write could go to different clusters.
		first, err := c.retry(ctx, request{method: "GET", path: "/livez"})
		if err != nil {
			return nil, err
		}
		c.adopt(first.response.Header.Get("mainstay-cluster"))
	}
	done, err := c.retry(ctx, r)
	if errors.Is(err, ErrIndeterminate) {
		c.unknown.Add(1)
	}
	return done, err
}

// prefer chooses the first node of later calls. Now and then, it leaves a node that forwards, to end up at the primary.
func (c *Client) prefer(answered *attempt, first int64) {
	node := answered.node
	period := time.Now().Unix() / searchSeconds
	if answered.response.Header.Get("mainstay-forwarded") != "" && c.searchPeriod.Swap(period) != period {
		node = (node + 1) % len(c.nodes)
	}
	c.current.CompareAndSwap(first, int64(node))
}

func (c *Client) retry(parent context.Context, r request) (*attempt, error) {
	ctx, cancel := context.WithTimeout(parent, c.timeout)
	defer cancel()
	defer context.AfterFunc(c.life, cancel)()
	if !r.isUrgent {
		select {
		case c.running <- struct{}{}:
			defer func() { <-c.running }()
		case <-ctx.Done():
			return nil, c.endedBy(ctx)
		}
	}
	first := c.current.Load()
	k := call{Client: c, request: r, next: int(first), ended: make(chan *attempt, len(c.nodes))}
	k.isOpen = make([]bool, len(c.nodes))
	k.isWrong = make([]bool, len(c.nodes))
	k.patience = silence + time.Duration(len(r.body))*uploadTime
	k.timer = time.NewTimer(0)
	defer k.timer.Stop()
	// When the context ends, so do the open attempts. Only their ends show whether they were sent.
	for done := ctx.Done(); done != nil || slices.Contains(k.isOpen, true); {
		select {
		case <-k.timer.C:
			if ctx.Err() == nil && c.life.Err() == nil {
				k.start(parent, ctx)
			}
		case a := <-k.ended:
			if a.failure == nil {
				c.prefer(a, first)
				if r.isStream {
					a.keepOpen()
				}
				return a, nil
			}
			a.cancel()
			if k.isFinal(a, ctx.Err() != nil) {
				a.failure.isIndeterminate = len(k.doubts) > 0
				return nil, a.failure
			}
		case <-done:
			done = nil
		}
	}
	failure := c.endedBy(ctx)
	failure.isIndeterminate = len(k.doubts) > 0
	if k.lastFailed != nil {
		failure.Message += ": " + k.lastFailed.Message
	}
	return nil, failure
}

// start begins an attempt at the next node that has no open one.
func (k *call) start(parent, deadline context.Context) {
	if !slices.Contains(k.isOpen, false) {
		return
	}
	for k.isOpen[k.next] {
		k.next = (k.next + 1) % len(k.nodes)
	}
	patience := k.patience
	a := &attempt{node: k.next, number: k.attempts, onProgress: func() { k.timer.Reset(patience) }}
	if known := k.Client.cluster.Load(); known != nil {
		a.cluster = cmp.Or(k.request.cluster, *known)
	}
	// The number of an attempt never decreases, so the refusal of a later attempt excludes all earlier ones.
	if len(k.doubts) > 0 {
		a.unanswered = a.number
	}
	if k.isWrite {
		k.doubts = append(k.doubts, a.number)
	}
	ctx, cancel := context.WithCancel(parent)
	a.cancel = cancel
	a.keepOpen = context.AfterFunc(deadline, cancel)
	k.isOpen[a.node] = true
	k.next = (k.next + 1) % len(k.nodes)
	k.attempts++
	k.timer.Reset(patience)
	go func() {
		a.run(ctx, k.Client, k.request)
		k.ended <- a
	}()
}

// isFinal returns whether a failure ends the call. If not, it sets the timer for the next attempt.
func (k *call) isFinal(a *attempt, isInterrupted bool) bool {
	k.isOpen[a.node] = false
	k.isWrong[a.node] = a.isWrongNode
	// Wrong settings explain more than a node that is down.
	if !isInterrupted && (a.isWrongNode || !slices.Contains(k.isWrong, true)) {
		k.lastFailed = a.failure
	}
	wasExcluded := k.isWrite && !slices.Contains(k.doubts, a.number)
	excludesEarlier := a.response != nil && a.response.Header.Get("mainstay-unanswered") == strconv.Itoa(a.number)
	k.doubts = slices.DeleteFunc(k.doubts, func(number int) bool {
		return number == a.number && !a.failure.isIndeterminate || number < a.number && excludesEarlier
	})
	if a.canRetry {
		k.timer.Reset(rand.N(min(time.Duration(k.attempts)*10*time.Millisecond, pauseMax)))
		return !slices.Contains(k.isWrong, false)
	}
	if wasExcluded || len(k.doubts) > 0 && slices.Max(k.doubts) > a.number {
		// A later attempt decides. It needs more time, or each answer of a slow cluster would be outdated by a new attempt.
		k.patience *= 2
		k.timer.Reset(k.patience)
		return false
	}
	return true
}

// endedBy returns the error of a call whose context has ended, or whose client was closed.
func (c *Client) endedBy(ctx context.Context) *Error {
	switch {
	case c.life.Err() != nil:
		return &Error{Code: "CLOSED", Message: "the client is closed"}
	case errors.Is(ctx.Err(), context.Canceled):
		return &Error{Code: "CANCELED", Message: "the call was canceled", cause: ctx.Err()}
	}
	return &Error{Code: "TIMEOUT", Message: "the call has timed out", cause: context.DeadlineExceeded}
}

// sleep returns early when the context ends.
func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}
