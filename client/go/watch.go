package mainstay

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// watchSilence is the time without a heartbeat after which a watch leaves its node. Nodes send one each second.
const watchSilence = 2 * time.Second

// A Selection says which changes a watch returns. The zero value selects all future changes.
type Selection struct {
	Prefix, Key string // at most one of them
	After       uint64 // starts after this LSN
	AfterID     string // starts after the change with this ID, also in a later run of the program
}

// A Change is one committed write.
type Change struct {
	ID         string
	LSN        uint64
	IsExpiry   bool // whether the cluster has deleted the keys, because their time to live or their lease has ended
	Operations []Operation
}

// An Operation is a part of a change. Its Kind is "put", "delete" or "delete_range".
type Operation struct {
	Kind string
	Entry
	End string // a deleted range goes from Key up to, but not including, End. Empty means all later keys
}

// Watch returns each committed change once and in order, also through a failover. It ends only with an error.
func (c *Client) Watch(ctx context.Context, changes Selection) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		var err error
		position := changes
		if position.After == 0 && position.AfterID == "" {
			position.After, err = c.LSN(ctx)
		}
		for isWanted := true; isWanted && err == nil; {
			isWanted, err = c.follow(ctx, &position, yield)
		}
		if err != nil {
			yield(Change{}, err)
		}
	}
}

// follow yields the changes from one node, and advances the position. It returns whether the watch continues.
func (c *Client) follow(ctx context.Context, position *Selection, yield func(Change, error) bool) (bool, error) {
	query := url.Values{"after": {strconv.FormatUint(position.After, 10)}}
	if position.Key != "" {
		query.Set("key", position.Key)
	}
	if position.Key == "" || position.Prefix != "" {
		query.Set("prefix", position.Prefix)
	}
	header := http.Header{"Last-Event-Id": {position.AfterID}}
	open, err := c.send(ctx, request{method: "GET", path: "/v1/watch?" + query.Encode(), header: header, isStream: true})
	if err != nil {
		return false, err
	}
	defer open.cancel()
	defer context.AfterFunc(c.life, open.cancel)()
	silent := time.AfterFunc(watchSilence, open.cancel)
	defer silent.Stop()
	lines := bufio.NewScanner(progressReader{open.response.Body, func() { silent.Reset(watchSilence) }})
	lines.Buffer(nil, bodyBytesMax)
	for event := map[string]string{}; lines.Scan() && ctx.Err() == nil; {
		if name, value, _ := strings.Cut(lines.Text(), ": "); name != "" {
			event[name] = value
			continue
		}
		// An empty line ends an event. The time that the program takes for it is no silence of the node.
		silent.Stop()
		change, err := decodeEvent(event)
		if refusedWith(err, "NOT_READY") || refusedWith(err, "NOT_PRIMARY") {
			break
		}
		if err != nil || len(change.Operations) > 0 && !yield(change, nil) {
			return false, err
		}
		position.AfterID = cmp.Or(change.ID, position.AfterID)
		clear(event)
	}
	c.current.CompareAndSwap(int64(open.node), int64((open.node+1)%len(c.nodes)))
	sleep(ctx, 20*time.Millisecond)
	return true, nil
}

// decodeEvent returns no operations for a heartbeat or a report of progress.
func decodeEvent(event map[string]string) (Change, error) {
	data := []byte(cmp.Or(event["data"], "{}"))
	if event["event"] == "failure" {
		failure := &Error{}
		return Change{}, cmp.Or[error](json.Unmarshal(data, failure), failure)
	}
	var wire struct {
		LSN        uint64
		IsExpiry   bool `json:"is_expiry"`
		Operations []struct {
			wireEntry
			Op, Start, End string
			StartBase64    []byte `json:"start_base64"`
			EndBase64      []byte `json:"end_base64"`
		}
	}
	err := json.Unmarshal(data, &wire)
	change := Change{ID: event["id"], LSN: wire.LSN, IsExpiry: wire.IsExpiry}
	for _, op := range wire.Operations {
		entry := op.decode()
		entry.Key += op.Start + string(op.StartBase64)
		entry.Version = wire.LSN
		change.Operations = append(change.Operations, Operation{Kind: op.Op, Entry: entry, End: op.End + string(op.EndBase64)})
	}
	return change, err
}
