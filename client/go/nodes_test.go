package mainstay

// Real nodes for the tests, and a proxy that loses, delays and changes requests. MAINSTAY_BINARY names the binary.

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// patience is the time for anything that must succeed, even on a busy machine.
const patience = 2 * time.Minute

var program = must(filepath.Abs(cmp.Or(os.Getenv("MAINSTAY_BINARY"), "../../target/debug/mainstay")))

func TestMain(m *testing.M) {
	// The tests must never reach the cluster or the repository of the person who runs them.
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "MAINSTAY_") && name != "MAINSTAY_SEED" {
			os.Unsetenv(name)
		}
	}
	m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T comparable](t testing.TB, found, expected T) {
	t.Helper()
	if found != expected {
		t.Fatalf("found %#v, expected %#v", found, expected)
	}
}

func is(t testing.TB, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("found %v, expected %v", err, target)
		}
	}
}

func says(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("found %v, expected an error with %q", err, text)
	}
}

// describe returns the entries as "key=value key=value".
func describe(entries iter.Seq2[Entry, error]) string {
	var words []string
	for entry, err := range entries {
		words = append(words, must(entry, err).Key+"="+string(entry.Value))
	}
	return strings.Join(words, " ")
}

func command(t *testing.T, directory string, args ...string) string {
	t.Helper()
	run := exec.Command(program, args...)
	run.Dir = directory
	var problems bytes.Buffer
	run.Stderr = &problems
	output, err := run.Output()
	// Exit code 3 is a success with a warning.
	if err != nil && run.ProcessState.ExitCode() != 3 {
		t.Fatalf("%v: %v: %s", args, err, &problems)
	}
	return string(output)
}

type node struct {
	http, grpc string
	kill       func()
}

func startNode(t testing.TB, flags ...string) node {
	server := exec.Command(program, append([]string{"server", "--end-with-stdin"}, flags...)...)
	server.Env = append(os.Environ(), "MAINSTAY__NODE__DATA="+filepath.Join(t.TempDir(), "data"))
	for _, port := range []string{"CLIENT", "PEER", "HTTP"} {
		server.Env = append(server.Env, "MAINSTAY__LISTEN__"+port+"=127.0.0.1:0")
	}
	server.Stderr = t.Output()
	must(server.StdinPipe())
	output := bufio.NewReader(must(server.StdoutPipe()))
	is(t, server.Start(), nil)
	kill := sync.OnceFunc(func() { _, _ = server.Process.Kill(), server.Wait() })
	t.Cleanup(kill)
	ready := map[string]string{}
	for field := range strings.FieldsSeq(must(output.ReadString('\n'))) {
		name, value, _ := strings.Cut(field, "=")
		ready[name] = value
	}
	return node{http: ready["http"], grpc: ready["client"], kill: kill}
}

func connect(t testing.TB, endpoints ...string) *Client {
	return connectWith(t, Config{Endpoints: endpoints})
}

func connectWith(t testing.TB, config Config) *Client {
	config.Timeout = cmp.Or(config.Timeout, patience)
	db := must(New(config))
	t.Cleanup(db.Close)
	return db
}

// An exchange is a request that has reached a proxy. If no response is delivered, its connection breaks.
type exchange struct {
	*http.Request
	body   []byte
	target string
	writer http.ResponseWriter
}

// forward sends the request to the node, even if the client has given up.
func (e exchange) forward() *http.Response {
	sent := must(http.NewRequestWithContext(context.Background(), e.Method, "http://"+e.target+e.RequestURI, bytes.NewReader(e.body)))
	sent.Header = e.Header
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(sent)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	return response
}

func (e exchange) deliver(response *http.Response) {
	defer response.Body.Close()
	defer context.AfterFunc(e.Context(), func() { response.Body.Close() })()
	maps.Copy(e.writer.Header(), response.Header)
	e.writer.WriteHeader(response.StatusCode)
	_, _ = io.Copy(flusher{e.writer}, response.Body)
}

type flusher struct{ http.ResponseWriter }

func (f flusher) Write(data []byte) (int, error) {
	defer f.ResponseWriter.(http.Flusher).Flush()
	return f.ResponseWriter.Write(data)
}

type proxy struct {
	endpoint string
	mutex    sync.Mutex
	target   string
	rules    map[string][]func(exchange)
}

func startProxy(t *testing.T, to node) *proxy {
	p := &proxy{target: to.http, rules: map[string][]func(exchange){}}
	server := httptest.NewServer(http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		body, _ := io.ReadAll(request.Body)
		p.mutex.Lock()
		passing := exchange{Request: request, body: body, target: p.target, writer: writer}
		rule := func(e exchange) { e.deliver(e.forward()) }
		if rules := p.rules[request.URL.Path]; len(rules) > 0 {
			rule, p.rules[request.URL.Path] = rules[0], rules[1:]
		}
		p.mutex.Unlock()
		rule(passing)
		if len(writer.Header()) == 0 {
			panic(http.ErrAbortHandler)
		}
	}))
	t.Cleanup(server.Close)
	p.endpoint = server.URL
	return p
}

// next sets what happens to the next requests for a path.
func (p *proxy) next(path string, rules ...func(exchange)) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.rules[path] = rules
}

func (p *proxy) leadTo(to node) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.target = to.http
}

func loseResponse(e exchange) { e.forward().Body.Close() }

func staySilent(e exchange) { <-e.Context().Done() }
