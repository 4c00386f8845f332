package mainstay

import (
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"net/url"
	"strconv"
	"time"
)

// An Entry is a key with its value.
type Entry struct {
	Key       string
	Value     []byte
	Version   uint64    // the LSN of the write that has set the value
	ExpiresAt time.Time // zero if the key has no time to live
}

// A Range selects the keys of a scan. The zero value selects all keys.
type Range struct {
	Prefix, Start, End string // Start is inclusive, and End is exclusive
	Limit              int    // 0 means no limit
	Reverse, KeysOnly  bool
	AtLSN              uint64 // reads the data as of this LSN, outside of transactions
}

// wireEntry has each field as text, or in base64 if it is not text.
type wireEntry struct {
	Key, Value  string
	KeyBase64   []byte `json:"key_base64"`
	ValueBase64 []byte `json:"value_base64"`
	Version     uint64
	ExpiryUS    int64 `json:"expiry_us"`
}

func (w wireEntry) decode() Entry {
	entry := Entry{Key: w.Key + string(w.KeyBase64), Value: append(w.ValueBase64, w.Value...), Version: w.Version}
	if w.ExpiryUS != 0 {
		entry.ExpiresAt = time.UnixMicro(w.ExpiryUS)
	}
	return entry
}

// A page is the response to a get, or to one request of a scan.
type page struct {
	Entries    []wireEntry
	LSN        uint64
	NextPage   string `json:"next_page"`
	Conditions []json.RawMessage
	cluster    string
}

// A reader sends one read. Transactions have their own.
type reader func(ctx context.Context, r request, query url.Values) (page, error)

func (c *Client) read(ctx context.Context, r request, query url.Values) (page, error) {
	// Otherwise, a write with an unknown outcome could appear after this read.
	unknown := c.unknown.Load()
	if unknown > c.settled.Load() {
		query.Set("settled", "true")
	}
	r.path += "?" + query.Encode()
	done, err := c.send(ctx, r)
	if err != nil {
		return page{}, err
	}
	c.settled.Store(unknown)
	found := page{cluster: done.cluster}
	return found, json.Unmarshal(done.body, &found)
}

// Get returns the newest value of a key, or [ErrNotFound].
func (c *Client) Get(ctx context.Context, key string) (Entry, error) {
	return get(ctx, key, c.read)
}

// LSN returns a position that includes all acknowledged writes. A scan at it and a watch after it miss nothing.
func (c *Client) LSN(ctx context.Context) (uint64, error) {
	found, err := c.read(ctx, getRequest(), url.Values{"transaction": {"true"}})
	return found.LSN, err
}

func getRequest(keys ...[]byte) request {
	body, _ := json.Marshal(map[string]any{"keys_base64": append([][]byte{}, keys...)})
	return request{method: "POST", path: "/v1/get", body: body}
}

func get(ctx context.Context, key string, read reader) (Entry, error) {
	found, err := read(ctx, getRequest([]byte(key)), url.Values{})
	if len(found.Entries) == 0 {
		return Entry{}, cmp.Or(err, ErrNotFound)
	}
	return found.Entries[0].decode(), err
}

// Scan returns the entries of one moment in the order of their keys, also through a failover. An error ends it.
func (c *Client) Scan(ctx context.Context, keys Range) iter.Seq2[Entry, error] {
	return limited(scan(ctx, keys, c.read), keys.Limit)
}

// scan uses the limit of the range only as the size of its pages.
func scan(ctx context.Context, keys Range, read reader) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		query := url.Values{"prefix": {keys.Prefix}, "start": {keys.Start}, "end": {keys.End}}
		query.Set("limit", strconv.Itoa(min(cmp.Or(keys.Limit, 1000), 1000)))
		query.Set("reverse", strconv.FormatBool(keys.Reverse))
		query.Set("keys_only", strconv.FormatBool(keys.KeysOnly))
		if keys.AtLSN != 0 {
			query.Set("lsn", strconv.FormatUint(keys.AtLSN, 10))
		}
		for r := (request{method: "GET", path: "/v1/scan"}); len(query) > 0; {
			found, err := read(ctx, r, query)
			next, parseErr := url.Parse(found.NextPage)
			if err = cmp.Or(err, parseErr); err != nil {
				yield(Entry{}, err)
				return
			}
			for _, entry := range found.Entries {
				if !yield(entry.decode(), nil) {
					return
				}
			}
			r.cluster = found.cluster
			query = next.Query()
		}
	}
}

func limited(entries iter.Seq2[Entry, error], limit int) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		count := 0
		entries(func(entry Entry, err error) bool {
			count++
			return yield(entry, err) && count != limit
		})
	}
}
