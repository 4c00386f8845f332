package mainstay

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"testing"
)

// BenchmarkCalls compares the client with bare requests of net/http, which neither retry nor make a write idempotent.
func BenchmarkCalls(b *testing.B) {
	node := startNode(b)
	db := connect(b, node.http)
	bare := func(method string, body []byte) {
		response := must(http.DefaultClient.Do(must(http.NewRequest(method, "http://"+node.http+"/v1/kv/a", bytes.NewReader(body)))))
		defer response.Body.Close()
		must(io.ReadAll(response.Body))
		equal(b, response.StatusCode < 300, true)
	}
	for _, size := range []int{100, 1 << 20} {
		value := make([]byte, size)
		rand.Read(value)
		run := func(name string, call func()) {
			b.Run(fmt.Sprint(size, "/", name), func(b *testing.B) {
				for b.Loop() {
					call()
				}
			})
		}
		run("put/bare", func() { bare("PUT", value) })
		run("put/client", func() { must(db.Put(b.Context(), "a", value)) })
		run("get/bare", func() { bare("GET", nil) })
		run("get/client", func() { must(db.Get(b.Context(), "a")) })
	}
}
