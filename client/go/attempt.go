package mainstay

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"strings"
	"sync/atomic"
)

// bodyBytesMax is more than the largest response or event of a node.
const bodyBytesMax = 128 << 20

type request struct {
	method, path string
	header       http.Header
	body         []byte
	isWrite      bool
	isUrgent     bool   // the request never waits for its turn, because a busy program must not lose its locks
	isStream     bool   // the response has no end, so the attempt ends with its header
	cluster      string // if set, the request is only for this timeline
}

// An attempt sends a request to one node.
type attempt struct {
	node, number int
	unanswered   int // at least the number of earlier attempts with an unknown outcome
	cluster      string
	cancel       context.CancelFunc
	keepOpen     func() bool // lets the attempt outlive its call
	onProgress   func()

	response    *http.Response
	body        []byte
	failure     *Error
	canRetry    bool
	isWrongNode bool // another attempt at this address cannot help
}

func (a *attempt) run(ctx context.Context, c *Client, r request) {
	var isConnected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isConnected.Store(true) }})
	if err := a.exchange(ctx, c, r); err != nil {
		_, hasWrongCA := errors.AsType[*tls.CertificateVerificationError](err)
		_, hasNoTLS := errors.AsType[tls.RecordHeaderError](err)
		// The standard library has no types for a refused certificate, and for an answer in another protocol.
		isRefused := strings.Contains(err.Error(), "remote error: tls") || strings.Contains(err.Error(), "malformed HTTP")
		a.fail(c, err.Error(), isConnected.Load(), hasWrongCA || hasNoTLS || isRefused)
		return
	}
	status := a.response.StatusCode
	if status < 300 && a.response.Header.Get("mainstay-cluster") != "" {
		return
	}
	if status == http.StatusRequestURITooLong {
		a.failure = &Error{Code: "LIMIT", Message: "the keys are too long for a URL"}
		return
	}
	if json.Unmarshal(a.body, &a.failure) != nil || a.failure == nil || a.failure.Code == "" {
		// A proxy has answered, or another program.
		text := fmt.Sprintf("status %d: %.200s", status, bytes.TrimSpace(a.body))
		if status < 300 {
			text = "this is a witness, or has no data"
		}
		a.fail(c, text, true, status >= 300 && status < 500 && status != http.StatusTooManyRequests)
		return
	}
	// A proxy's error can look like that of a node, but it proves nothing.
	a.failure.isIndeterminate = status == http.StatusGatewayTimeout || a.response.Header.Get("mainstay-cluster") == ""
	a.canRetry = a.failure.isIndeterminate || status == http.StatusServiceUnavailable || status == http.StatusTooManyRequests
	if a.failure.Code == "WRONG_CLUSTER" {
		known := c.adopt(a.response.Header.Get("mainstay-cluster"))
		a.isWrongNode = known == a.cluster
		a.canRetry = a.isWrongNode || r.cluster == ""
	}
}

func (a *attempt) fail(c *Client, why string, mayHaveArrived, isWrongNode bool) {
	if isWrongNode {
		why += "; check that this is the HTTP port of a node, and that the TLS settings fit"
	}
	a.failure = &Error{Code: "CONNECTION", Message: c.nodes[a.node] + ": " + why, isIndeterminate: mayHaveArrived}
	a.canRetry = true
	a.isWrongNode = isWrongNode
}

func (a *attempt) exchange(ctx context.Context, c *Client, r request) error {
	sent, err := http.NewRequestWithContext(ctx, r.method, c.nodes[a.node]+r.path, bytes.NewReader(r.body))
	if err != nil {
		return err
	}
	// With GetBody, the transport would repeat a write by itself, and not count the unanswered attempt.
	sent.GetBody = nil
	maps.Copy(sent.Header, r.header)
	if c.token != "" {
		sent.Header.Set("authorization", "Bearer "+c.token)
	}
	if a.cluster != "" {
		sent.Header.Set("mainstay-cluster", a.cluster)
	}
	if a.unanswered > 0 {
		sent.Header.Set("mainstay-unanswered", strconv.Itoa(a.unanswered))
	}
	if a.response, err = c.transport.RoundTrip(sent); err != nil || r.isStream && a.response.StatusCode == http.StatusOK {
		return err
	}
	defer a.response.Body.Close()
	a.body, err = io.ReadAll(progressReader{io.LimitReader(a.response.Body, bodyBytesMax), a.onProgress})
	return err
}

// adopt returns the client's cluster after a node has named its own. The client follows restores, but no other cluster.
func (c *Client) adopt(header string) string {
	c.cluster.CompareAndSwap(nil, &header)
	known := c.cluster.Load()
	// The header is CLUSTER/TIMELINE/START.
	old, offered := strings.Split(*known, "/"), strings.Split(header, "/")
	if len(old) == 3 && len(offered) == 3 && offered[0] == old[0] && offered[1] != old[1] {
		oldStart, _ := strconv.ParseUint(old[2], 10, 64)
		if start, _ := strconv.ParseUint(offered[2], 10, 64); start > oldStart {
			c.cluster.CompareAndSwap(known, &header)
		}
	}
	return *c.cluster.Load()
}

// A progressReader reports that bytes arrive, so that a large response does not count as silence.
type progressReader struct {
	io.Reader
	onProgress func()
}

func (r progressReader) Read(buffer []byte) (int, error) {
	r.onProgress()
	return r.Reader.Read(buffer)
}
