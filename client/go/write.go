package mainstay

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"time"
)

// A Condition must be met for a write to be executed.
type Condition struct {
	key    string
	field  string
	expect any
}

// Exists requires that a key exists.
func Exists(key string) Condition { return Condition{key, "exists", true} }

// Absent requires that a key does not exist.
func Absent(key string) Condition { return Condition{key, "exists", false} }

// HasVersion requires that a key has not been written since a read has returned this version.
func HasVersion(key string, version uint64) Condition { return Condition{key, "version", version} }

// HasValue requires that a key has this value.
func HasValue(key string, value []byte) Condition {
	return Condition{key, "value_base64", append([]byte{}, value...)}
}

// An Option changes an operation, or the write that contains it.
type Option func(*Batch, *operation)

// TTL lets the key of a put expire.
func TTL(ttl time.Duration) Option {
	return func(_ *Batch, op *operation) { op.TTL = formatDuration(ttl) }
}

// WithLease deletes the key of a put when the lease ends.
func WithLease(lease *Lease) Option { return func(_ *Batch, op *operation) { op.Lease = lease.id } }

// If adds conditions to the write.
func If(conditions ...Condition) Option { return func(b *Batch, _ *operation) { b.If(conditions...) } }

// Ack lets the write wait until it is "local", "committed", "replicated" or "archived".
func Ack(level string) Option { return func(b *Batch, _ *operation) { b.ack = level } }

type operation struct {
	Op    string `json:"op"`
	Key   []byte `json:"key_base64"`
	Value []byte `json:"value_base64,omitzero"`
	TTL   string `json:"ttl,omitzero"`
	Lease string `json:"lease,omitzero"`
	By    *int64 `json:"by,omitzero"`
}

// A Batch has operations that are executed as one atomic write. The zero value is an empty batch.
type Batch struct {
	conditions []any
	operations []operation
	ack        string
}

func (b *Batch) add(op operation, options []Option) *Batch {
	for _, option := range options {
		option(b, &op)
	}
	b.operations = append(b.operations, op)
	return b
}

// Put sets a key. It copies the value.
func (b *Batch) Put(key string, value []byte, options ...Option) *Batch {
	return b.add(operation{Op: "put", Key: []byte(key), Value: append([]byte{}, value...)}, options)
}

// Delete deletes a key, if it exists.
func (b *Batch) Delete(key string, options ...Option) *Batch {
	return b.add(operation{Op: "delete", Key: []byte(key)}, options)
}

// DeletePrefix deletes all keys with a prefix, which must not be empty.
func (b *Batch) DeletePrefix(prefix string, options ...Option) *Batch {
	return b.add(operation{Op: "delete_prefix", Key: []byte(prefix)}, options)
}

// Increment adds to a number, after all other operations. A missing key counts as 0.
func (b *Batch) Increment(key string, by int64, options ...Option) *Batch {
	return b.add(operation{Op: "increment", Key: []byte(key), By: &by}, options)
}

// If adds conditions. Unless all are met, nothing is written.
func (b *Batch) If(conditions ...Condition) *Batch {
	for _, condition := range conditions {
		b.conditions = append(b.conditions, map[string]any{"key_base64": []byte(condition.key), condition.field: condition.expect})
	}
	return b
}

// Written is the acknowledgement of a write.
type Written struct {
	LSN         uint64  // the new version of each key that was written
	Level       string  // the level of [Ack] that the write has reached
	Degraded    bool    // whether the write may have fewer copies than intended
	Incremented []int64 // the sums of the increments
}

// Put sets a key.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...Option) (Written, error) {
	return c.Write(ctx, new(Batch).Put(key, value, options...))
}

// Delete deletes a key, if it exists.
func (c *Client) Delete(ctx context.Context, key string, options ...Option) (Written, error) {
	return c.Write(ctx, new(Batch).Delete(key, options...))
}

// Increment adds to a number, and returns the sum. A missing key counts as 0.
func (c *Client) Increment(ctx context.Context, key string, by int64, options ...Option) (int64, error) {
	written, err := c.Write(ctx, new(Batch).Increment(key, by, options...))
	if err != nil {
		return 0, err
	}
	return written.Incremented[0], nil
}

// Write executes a batch.
func (c *Client) Write(ctx context.Context, batch *Batch) (Written, error) {
	return c.write(ctx, batch, "")
}

func (c *Client) write(ctx context.Context, batch *Batch, cluster string) (Written, error) {
	header := http.Header{"Idempotency-Key": {rand.Text()}}
	if batch.ack != "" {
		header.Set("mainstay-ack", batch.ack)
	}
	// All types in a batch can be encoded.
	body, _ := json.Marshal(struct {
		Conditions []any       `json:"conditions,omitzero"`
		Operations []operation `json:"operations,omitzero"`
	}{batch.conditions, batch.operations})
	done, err := c.send(ctx, request{method: "POST", path: "/v1/batch", header: header, body: body, isWrite: true, cluster: cluster})
	if err != nil {
		return Written{}, err
	}
	answer := done.response.Header
	written := Written{Level: answer.Get("mainstay-ack"), Degraded: answer.Get("mainstay-degraded") == "true"}
	return written, json.Unmarshal(done.body, &written)
}

// formatDuration rounds up, so that a short time to live does not become 0.
func formatDuration(duration time.Duration) string {
	return fmt.Sprintf("%dms", (duration + time.Millisecond - 1).Milliseconds())
}
