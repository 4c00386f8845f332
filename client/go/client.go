// Package mainstay is the Go client of Mainstay, a replicated key-value store with point-in-time restore.
//
// The client uses the HTTP API, in which any node forwards to the primary. It retries through a failover, and
// executes each write at most once.
package mainstay

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"
)

const (
	// nodeName is in the certificate of every node. Clients verify it instead of the address, which can change.
	nodeName = "node.mainstay.internal"
	// The cluster remembers a write for an hour, so a much later retry could execute it twice.
	timeoutMax = 30 * time.Minute
)

// Config has the settings of a client. Empty fields are read from the environment.
type Config struct {
	Endpoints       []string      // the HTTP ports of the nodes, as HOST:PORT; MAINSTAY_HTTP_ENDPOINTS
	Timeout         time.Duration // for each call, including its retries; 30 s by default
	TLS             TLSFiles      // MAINSTAY_TLS_CA, MAINSTAY_TLS_CERT and MAINSTAY_TLS_KEY
	Token           string        // MAINSTAY_TOKEN
	TokenWithoutTLS bool          // MAINSTAY_TOKEN_WITHOUT_TLS
}

// TLSFiles names files in PEM format. A client with a token needs only CA. With Cert, the others default to ca.crt
// and NAME.key in the same directory. Each new connection reads the files, so they can be renewed.
type TLSFiles struct{ CA, Cert, Key string }

// A Client sends requests to one cluster. It is safe for concurrent use.
type Client struct {
	nodes     []string // the URL of each node
	timeout   time.Duration
	token     string
	transport *http.Transport
	life      context.Context // ends with Close
	close     context.CancelFunc
	running   chan struct{} // has an item for each call in progress

	current      atomic.Int64           // the index of the node that gets the first attempt of a call
	searchPeriod atomic.Int64           // when the client last left a node that forwards
	cluster      atomic.Pointer[string] // the header mainstay-cluster, or nil before the first response
	unknown      atomic.Int64           // the number of writes with an unknown outcome
	settled      atomic.Int64           // how many of those a read has waited for

	mutex  sync.Mutex
	queues map[string]*lockQueue
}

// New returns a client. It connects with its first call.
func New(config Config) (*Client, error) {
	if config.TLS == (TLSFiles{}) {
		config.TLS.CA = os.Getenv("MAINSTAY_TLS_CA")
		config.TLS.Cert = os.Getenv("MAINSTAY_TLS_CERT")
		config.TLS.Key = os.Getenv("MAINSTAY_TLS_KEY")
	}
	hasTLS := config.TLS != (TLSFiles{})
	nodes, nodesErr := nodeURLs(config.Endpoints, hasTLS)
	token, tokenErr := checkedToken(config, hasTLS)
	transport, tlsErr := newTransport(config.TLS, hasTLS)
	if err := errors.Join(nodesErr, tokenErr, tlsErr); err != nil {
		return nil, fmt.Errorf("mainstay: %w", err)
	}
	timeout := min(cmp.Or(config.Timeout, 30*time.Second), timeoutMax)
	c := &Client{nodes: nodes, timeout: timeout, token: token, transport: transport, queues: map[string]*lockQueue{}}
	c.running = make(chan struct{}, callsMax)
	c.life, c.close = context.WithCancel(context.Background())
	return c, nil
}

// Close ends all calls and connections. Locks that are still held are lost, and become free after their time to live.
func (c *Client) Close() {
	c.close()
	c.transport.CloseIdleConnections()
}

func nodeURLs(endpoints []string, hasTLS bool) (urls []string, err error) {
	scheme := "http://"
	if hasTLS {
		scheme = "https://"
	}
	list := cmp.Or(strings.Join(endpoints, ","), os.Getenv("MAINSTAY_HTTP_ENDPOINTS"))
	// If the environment names a cluster for other clients, a local node would be the wrong one.
	if list == "" && os.Getenv("MAINSTAY_ENDPOINTS") == "" {
		list = "127.0.0.1:7402"
	}
	for endpoint := range strings.FieldsSeq(strings.ReplaceAll(list, ",", " ")) {
		if strings.HasPrefix(endpoint, "https://") && !hasTLS {
			return nil, fmt.Errorf("the endpoint %q needs TLS; set Config.TLS or MAINSTAY_TLS_CA", endpoint)
		}
		address := strings.TrimSuffix(strings.TrimPrefix(strings.TrimPrefix(endpoint, "http://"), "https://"), "/")
		if parsed, err := url.Parse(scheme + address); err != nil || parsed.Host != address || parsed.Port() == "" {
			return nil, fmt.Errorf("the endpoint %q is not HOST:PORT", endpoint)
		}
		urls = append(urls, scheme+address)
	}
	if len(urls) == 0 {
		return nil, errors.New("no endpoint given; list the HTTP ports in Config.Endpoints or MAINSTAY_HTTP_ENDPOINTS")
	}
	// One address may be a load balancer, where another connection leads to another node.
	return slices.Repeat(urls, max(1, 4/len(urls))), nil
}

func checkedToken(config Config, hasTLS bool) (string, error) {
	token := strings.Trim(cmp.Or(config.Token, os.Getenv("MAINSTAY_TOKEN")), "\ufeff \t\r\n")
	if strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r >= unicode.MaxASCII }) {
		return "", errors.New("the token contains characters that no token has")
	}
	variable := strings.ToLower(os.Getenv("MAINSTAY_TOKEN_WITHOUT_TLS"))
	isAllowed := config.TokenWithoutTLS || !slices.Contains([]string{"", "0", "f", "false", "n", "no", "off"}, variable)
	if token != "" && !hasTLS && !isAllowed {
		return "", errors.New("a token needs TLS, because others could read it; set TLS, or TokenWithoutTLS on a network that you trust")
	}
	return token, nil
}

func newTransport(files TLSFiles, hasTLS bool) (*http.Transport, error) {
	dialer := &net.Dialer{Timeout: 10 * time.Second}
	transport := &http.Transport{DialContext: dialer.DialContext, MaxIdleConnsPerHost: callsMax, IdleConnTimeout: time.Minute}
	if !hasTLS {
		return transport, nil
	}
	transport.DialTLSContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		config, err := files.load()
		if err != nil {
			return nil, err
		}
		return (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, network, address)
	}
	_, err := files.load()
	return transport, err
}

func (files TLSFiles) load() (*tls.Config, error) {
	config := &tls.Config{ServerName: nodeName, RootCAs: x509.NewCertPool()}
	if files.Cert != "" {
		files.CA = cmp.Or(files.CA, filepath.Join(filepath.Dir(files.Cert), "ca.crt"))
		files.Key = cmp.Or(files.Key, strings.TrimSuffix(files.Cert, filepath.Ext(files.Cert))+".key")
		cert, certErr := readPEM(files.Cert)
		key, keyErr := readPEM(files.Key)
		pair, pairErr := tls.X509KeyPair(cert, key)
		if err := cmp.Or(certErr, keyErr, pairErr); err != nil {
			return nil, fmt.Errorf("cannot use %s and %s for TLS: %w", files.Cert, files.Key, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	if ca, err := readPEM(files.CA); !config.RootCAs.AppendCertsFromPEM(ca) {
		return nil, fmt.Errorf("cannot use %q as the CA: %w", files.CA, cmp.Or(err, errors.New("it has no certificate in PEM format")))
	}
	return config, nil
}

// readPEM keeps only ASCII, which is all that counts in PEM. So a byte order mark and UTF-16 do no harm.
func readPEM(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	return slices.DeleteFunc(content, func(b byte) bool { return b == 0 || b > unicode.MaxASCII }), err
}
