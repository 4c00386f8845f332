package mainstay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A Tx is one run of a transaction. Its reads see one moment, and its own writes. It is not safe for concurrent use.
type Tx struct {
	client     *Client
	isRepeated bool
	lsn        uint64
	cluster    string
	reads      map[string]bool // the conditions that the node has returned for the reads
	lost       error           // why the data of this run can no longer be read
	batch      Batch
	written    map[string]*Entry // nil for a deleted key
}

// Transaction calls a function as if no other write came in between, and then commits its writes together. If the
// function returns an error, nothing is written. After a conflict it runs again, so it should have no other effects.
func (c *Client) Transaction(ctx context.Context, function func(tx *Tx) error) error {
	deadline := time.Now().Add(c.timeout)
	for conflicts := 0; ; conflicts++ {
		began := time.Now()
		tx := &Tx{client: c, isRepeated: conflicts > 0, reads: map[string]bool{}, written: map[string]*Entry{}}
		err := function(tx)
		if err == nil && tx.lost == nil && len(tx.batch.operations) > 0 {
			err = tx.commit(ctx)
		}
		if tx.lost == nil {
			return err
		}
		// The pause grows, so that many transactions can take turns. Its limit grows slowly, so that an unlucky one does not stall.
		count := time.Duration(min(conflicts+1, 10))
		sleep(ctx, rand.N(min((time.Since(began)+1)<<count, count*count*50*time.Millisecond)))
		if ctx.Err() != nil || time.Now().After(deadline) {
			failure := c.endedBy(ctx)
			failure.Message += fmt.Sprintf(" after %d conflicts; the last one: %v", conflicts+1, tx.lost)
			return failure
		}
	}
}

func (tx *Tx) commit(ctx context.Context) error {
	reads := slices.Sorted(maps.Keys(tx.reads))
	batch := Batch{operations: tx.batch.operations, ack: tx.batch.ack}
	for _, condition := range reads {
		batch.conditions = append(batch.conditions, json.RawMessage(condition))
	}
	// The function's own conditions come last. If its reads are outdated, another run may choose other ones.
	batch.conditions = append(batch.conditions, tx.batch.conditions...)
	_, err := tx.client.write(ctx, &batch, tx.cluster)
	if failure, _ := errors.AsType[*Error](err); errors.Is(err, ErrConditionFailed) {
		if failure.Condition < len(reads) {
			tx.lost = fmt.Errorf("%.300s has changed", reads[failure.Condition])
		}
		failure.Condition -= len(reads)
	}
	tx.noticeLoss(err)
	return err
}

func (tx *Tx) noticeLoss(err error) {
	isRestored := refusedWith(err, "WRONG_CLUSTER") && tx.cluster != "" && tx.cluster != *tx.client.cluster.Load()
	if isRestored || refusedWith(err, "HISTORY_GONE") {
		tx.lost = err
	}
}

func (tx *Tx) read(ctx context.Context, r request, query url.Values) (page, error) {
	query.Set("transaction", "true")
	query.Del("lsn")
	// After a conflict, wait for the writes that are being committed. Otherwise, a writer without pauses always wins.
	query.Set("settled", strconv.FormatBool(tx.isRepeated && tx.lsn == 0))
	if tx.lsn != 0 {
		query.Set("lsn", strconv.FormatUint(tx.lsn, 10))
	}
	r.cluster = tx.cluster
	found, err := tx.client.read(ctx, r, query)
	if err != nil {
		tx.noticeLoss(err)
		return page{}, err
	}
	tx.lsn = found.LSN
	tx.cluster = found.cluster
	for _, condition := range found.Conditions {
		tx.reads[string(condition)] = true
	}
	return found, nil
}

// Get returns the value of a key, or [ErrNotFound].
func (tx *Tx) Get(ctx context.Context, key string) (Entry, error) {
	own, isWritten := tx.written[key]
	if !isWritten {
		return get(ctx, key, tx.read)
	}
	if own == nil {
		return Entry{}, ErrNotFound
	}
	return *own, nil
}

// Scan returns the entries of a range. Any change in the pages that it has fetched is a conflict, so set a limit if
// the function needs only the first entries.
func (tx *Tx) Scan(ctx context.Context, keys Range) iter.Seq2[Entry, error] {
	return limited(func(yield func(Entry, error) bool) {
		written := maps.Clone(tx.written)
		own := slices.DeleteFunc(slices.Sorted(maps.Keys(written)), func(key string) bool {
			return written[key] == nil || !strings.HasPrefix(key, keys.Prefix) || key < keys.Start || keys.End != "" && key >= keys.End
		})
		if keys.Reverse {
			slices.Reverse(own)
		}
		for entry, err := range scan(ctx, keys, tx.read) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			if _, isHidden := written[entry.Key]; isHidden {
				continue
			}
			for ; len(own) > 0 && (own[0] > entry.Key) == keys.Reverse; own = own[1:] {
				if !yield(*written[own[0]], nil) {
					return
				}
			}
			if !yield(entry, nil) {
				return
			}
		}
		for len(own) > 0 && yield(*written[own[0]], nil) {
			own = own[1:]
		}
	}, keys.Limit)
}

// Put sets a key with the commit. If a condition in the options is not met, the transaction fails without another run.
func (tx *Tx) Put(key string, value []byte, options ...Option) {
	tx.batch.Put(key, value, options...)
	tx.written[key] = &Entry{Key: key, Value: slices.Clone(value)}
}

// Delete deletes a key with the commit.
func (tx *Tx) Delete(key string, options ...Option) {
	tx.batch.Delete(key, options...)
	tx.written[key] = nil
}
