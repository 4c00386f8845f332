package mainstay

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestAWriteIsExecutedOnce(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	badGateway := func(e exchange) {
		loseResponse(e)
		http.Error(e.writer, "no upstream", http.StatusBadGateway)
	}
	likeANode := func(e exchange) {
		loseResponse(e)
		http.Error(e.writer, `{"code": "BAD_GATEWAY", "error": "no upstream"}`, http.StatusBadGateway)
	}
	for n, fault := range []func(exchange){loseResponse, staySilent, badGateway, likeANode} {
		proxy.next("/v1/batch", fault, fault)
		equal(t, must(db.Increment(t.Context(), "n", 1)), int64(n+1))
	}
}

func TestAnErrorHasTheReasonOfTheNode(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	for reason, body := range map[string]string{
		"user_suspended": `{"code": "UNAUTHENTICATED", "reason": "user_suspended", "error": "the user is suspended"}`,
		"":               `{"code": "UNAUTHENTICATED", "error": "the token does not exist"}`,
	} {
		proxy.next("/v1/batch", func(e exchange) {
			e.writer.Header().Set("mainstay-cluster", "a/1/1")
			http.Error(e.writer, body, http.StatusUnauthorized)
		})
		_, err := db.Put(t.Context(), "a", nil)
		equal(t, refusedWith(err, "UNAUTHENTICATED"), true)
		failure, _ := errors.AsType[*Error](err)
		equal(t, failure.Reason, reason)
	}
}

func TestADelayedAttemptIsNotExecutedAfterARefusal(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	must(db.Put(ctx, "a", nil))
	// The lost attempt is on a connection that was used before, where the standard library likes to retry by itself.
	delayed := make(chan exchange, 1)
	proxy.next("/v1/batch", func(e exchange) { delayed <- e })
	_, err := db.Put(ctx, "a", []byte("late"), If(Absent("a")))
	is(t, err, ErrConditionFailed)
	must(db.Delete(ctx, "a"))
	equal(t, (<-delayed).forward().StatusCode, http.StatusUnprocessableEntity)
}

func TestARefusalWithoutConfirmationLeavesTheOutcomeUnknown(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	asOldNode := func(e exchange) {
		e.Header.Del("mainstay-unanswered")
		e.deliver(e.forward())
	}
	proxy.next("/v1/batch", append([]func(exchange){loseResponse}, slices.Repeat([]func(exchange){asOldNode}, 99)...)...)
	_, err := db.Put(ctx, "a", nil, If(Exists("a")))
	is(t, err, ErrIndeterminate)
	query := make(chan string, 1)
	proxy.next("/v1/get", func(e exchange) { query <- e.URL.RawQuery })
	must(db.LSN(ctx))
	equal(t, strings.Contains(<-query, "settled=true"), true)
}

func TestASlowClusterStillDecides(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	slowly := func(e exchange) {
		response := e.forward()
		time.Sleep(3 * silence)
		e.deliver(response)
	}
	proxy.next("/v1/batch", slices.Repeat([]func(exchange){slowly}, 1000)...)
	_, err := db.Put(t.Context(), "a", nil, If(Exists("a")))
	is(t, err, ErrConditionFailed)
	equal(t, must(db.Increment(t.Context(), "n", 1)), 1)
}

func TestABurstWaitsInTheClient(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	// No call gets a response. The first one that has used all its attempts ends the test.
	var sent sync.Map
	ctx, cancel := context.WithCancel(t.Context())
	counted := func(e exchange) {
		sent.Store(e.Header.Get("idempotency-key"), true)
		if e.Header.Get("mainstay-unanswered") == "3" {
			cancel()
		}
		staySilent(e)
	}
	proxy.next("/v1/batch", slices.Repeat([]func(exchange){counted}, 10_000)...)
	var callers sync.WaitGroup
	var unsent atomic.Int64
	for range callsMax + 50 {
		callers.Go(func() {
			if _, err := db.Increment(ctx, "n", 1); errors.Is(err, ErrNotExecuted) {
				unsent.Add(1)
			}
		})
	}
	callers.Wait()
	calls := 0
	for range sent.Range {
		calls++
	}
	equal(t, calls <= callsMax && unsent.Load() >= 50, true)
}

func TestAnEndedCallSaysWhetherItWasSent(t *testing.T) {
	t.Parallel()
	node := startNode(t)
	proxy := startProxy(t, node)
	db := connect(t, proxy.endpoint)
	ctx, cancel := context.WithCancel(t.Context())
	interrupt := func(e exchange) { cancel(); staySilent(e) }
	proxy.next("/v1/batch", interrupt, interrupt, interrupt, interrupt)
	_, err := db.Put(ctx, "a", nil)
	is(t, err, ErrIndeterminate, context.Canceled)
	_, err = db.Put(ctx, "a", nil)
	is(t, err, ErrNotExecuted, context.Canceled)

	direct := connect(t, node.http)
	must(direct.LSN(t.Context()))
	node.kill()
	direct.transport.CloseIdleConnections()
	ctx, cancel = context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = direct.Put(ctx, "a", nil)
	is(t, err, ErrNotExecuted, context.DeadlineExceeded)
}

func TestAClientFollowsARestoreButNoOtherCluster(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	directory := t.TempDir()
	repository := "file://" + filepath.Join(directory, "bucket")
	old := startNode(t, "--repository", repository)
	proxy := startProxy(t, old)
	db := connect(t, proxy.endpoint)
	must(db.Put(ctx, "a", []byte("kept"), Ack("archived")))
	command(t, directory, "backup", "create", "--endpoints", old.grpc, "--timeout", "2m")
	command(t, directory, "restore", "--repository", repository, "--data", "restored", "--to-latest", "--take-over")
	undone := must(db.Put(ctx, "a", []byte("undone")))
	runs := 0
	is(t, db.Transaction(ctx, func(tx *Tx) error {
		tx.Put("copy", must(tx.Get(ctx, "a")).Value)
		if runs++; runs == 1 {
			old.kill()
			proxy.leadTo(startNode(t, "--data", filepath.Join(directory, "restored")))
		}
		return nil
	}), nil)
	equal(t, describe(db.Scan(ctx, Range{})), "a=kept copy=kept")
	for _, err := range db.Watch(ctx, Selection{After: undone.LSN}) {
		equal(t, refusedWith(err, "LOG_GONE"), true)
	}

	proxy.leadTo(startNode(t))
	_, err := db.Put(ctx, "a", nil)
	equal(t, refusedWith(err, "WRONG_CLUSTER"), true)
}

func TestAWatchContinuesAfterABrokenOrSilentStream(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	proxy := startProxy(t, startNode(t))
	db := connect(t, proxy.endpoint)
	before := must(db.LSN(ctx))
	for range 8 {
		must(db.Increment(ctx, "n", 1))
	}
	// The stream ends before the empty line of the second change.
	cut := func(e exchange) {
		response := e.forward()
		defer response.Body.Close()
		text := ""
		for lines := bufio.NewReader(response.Body); strings.Count(text, "operations") < 2; {
			text += must(lines.ReadString('\n'))
		}
		e.deliver(&http.Response{StatusCode: http.StatusOK, Header: response.Header, Body: io.NopCloser(strings.NewReader(text))})
	}
	proxy.next("/v1/watch", cut, func(e exchange) { cut(e); staySilent(e) }, staySilent, cut)
	found := ""
	for change, err := range db.Watch(ctx, Selection{Key: "n", After: before}) {
		if found += string(must(change, err).Operations[0].Value); len(found) == 8 {
			break
		}
	}
	equal(t, found, "12345678")
}

func TestALockHasOneHolder(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	node := startNode(t)
	clients := []*Client{connect(t, node.http), connect(t, node.http)}
	var holding sync.Mutex
	var tokens []uint64
	var workers sync.WaitGroup
	for n := range 12 {
		workers.Go(func() {
			lock := must(clients[n%2].Lock(ctx, "lock", time.Minute))
			if !holding.TryLock() {
				panic("two holders")
			}
			tokens = append(tokens, lock.Token)
			must(clients[0].Increment(ctx, "n", 1, If(lock.Condition())))
			holding.Unlock()
			must(0, lock.Unlock())
		})
	}
	workers.Wait()
	equal(t, len(tokens) == 12 && slices.IsSorted(tokens), true)

	must(clients[0].Lock(ctx, "lock", time.Minute))
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	_, err := clients[1].Lock(brief, "lock", time.Minute)
	is(t, err, ErrNotExecuted, context.DeadlineExceeded)
}

func TestAHolderLearnsOfItsLossBeforeTheNextOneStarts(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	node := startNode(t)
	proxy := startProxy(t, node)
	db := connect(t, node.http)
	lock := must(connect(t, proxy.endpoint).Lock(ctx, "lock", 10*time.Second))
	renewed := make(chan bool, 1)
	renew := func(e exchange) { e.deliver(e.forward()); renewed <- true }
	proxy.next("/v1/leases/"+lock.id, append([]func(exchange){renew}, slices.Repeat([]func(exchange){staySilent}, 99)...)...)
	<-renewed
	next := must(db.Lock(ctx, "lock", time.Minute))
	equal(t, !lock.Alive() && next.Token > lock.Token, true)
	is(t, lock.Context().Err(), context.Canceled)
	_, err := db.Put(ctx, "a", nil, If(lock.Condition()))
	is(t, err, ErrConditionFailed)
}
