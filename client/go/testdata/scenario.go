// The scenario of test_failover.py in Go. Its argument is a file that only the holder of the lock creates.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"mainstay"
)

const accounts = 16

var (
	ctx = context.Background()
	db  = must(mainstay.New(mainstay.Config{}))

	mutex        sync.Mutex
	changed      = sync.NewCond(&mutex)
	rounds       = map[string]int{}
	longestMS    = map[string]int64{}
	moved        [accounts]int
	cache        = map[string]string{}
	cachedLSN    uint64
	acknowledged = map[string]time.Time{} // for each value of the counter
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func update(change func()) {
	mutex.Lock()
	defer mutex.Unlock()
	change()
	changed.Broadcast()
}

func until(isDone func() bool) {
	mutex.Lock()
	defer mutex.Unlock()
	for !isDone() {
		changed.Wait()
	}
}

func timed[T any](name string, call func() (T, error)) T {
	began := time.Now()
	result := must(call())
	update(func() { longestMS[name] = max(longestMS[name], time.Since(began).Milliseconds()) })
	return result
}

func account(number int) string { return fmt.Sprint("bank/account/", number) }

func plus(entry mainstay.Entry, amount int) []byte {
	return []byte(strconv.Itoa(must(strconv.Atoi(string(entry.Value))) + amount))
}

func transfer(round int) {
	amounts := map[int]int{round % accounts: -round, (round + 1 + round%3) % accounts: round}
	timed("transaction", func() (any, error) {
		return nil, db.Transaction(ctx, func(tx *mainstay.Tx) error {
			for number, amount := range amounts {
				entry, err := tx.Get(ctx, account(number))
				if err != nil {
					return err
				}
				tx.Put(entry.Key, plus(entry, amount))
			}
			return nil
		})
	})
	update(func() {
		for number, amount := range amounts {
			moved[number] += amount
		}
	})
}

func increment(int) {
	sum := timed("increment", func() (int64, error) { return db.Increment(ctx, "bank/count", 1) })
	update(func() { acknowledged[fmt.Sprint(sum)] = time.Now() })
}

func holdLock(int) {
	lock := timed("lock", func() (*mainstay.Lock, error) { return db.Lock(ctx, "bank/lock", 30*time.Second) })
	must(os.OpenFile(os.Args[1], os.O_CREATE|os.O_EXCL, 0o600)).Close()
	entry := timed("get", func() (mainstay.Entry, error) { return db.Get(ctx, "bank/guarded") })
	timed("put", func() (mainstay.Written, error) { return db.Put(ctx, entry.Key, plus(entry, 1)) })
	must(0, os.Remove(os.Args[1]))
	timed("unlock", func() (any, error) { return nil, lock.Unlock() })
}

// apply adds a change to the cache, which must be consistent after each one.
func apply(change mainstay.Change) {
	for _, op := range change.Operations {
		if op.Key == "bank/count" && string(plus(op.Entry, -1)) != cache[op.Key] {
			panic(fmt.Sprintf("the count %s follows %s", op.Value, cache[op.Key]))
		}
		if since, ok := acknowledged[string(op.Value)]; ok && op.Key == "bank/count" {
			longestMS["watch"] = max(longestMS["watch"], time.Since(since).Milliseconds())
		}
		cache[op.Key] = string(op.Value)
		if op.Kind == "delete" {
			delete(cache, op.Key)
		}
	}
	total := 0
	for number := range accounts {
		total += must(strconv.Atoi(cache[account(number)]))
	}
	if total != 1000*accounts || change.LSN <= cachedLSN {
		panic(fmt.Sprint("the cache is wrong after ", change))
	}
	cachedLSN = change.LSN
}

func catchUp() {
	written := must(db.Put(ctx, "bank/mark", nil))
	until(func() bool { return cachedLSN >= written.LSN })
}

func main() {
	lsn := must(db.LSN(ctx))
	for entry, err := range db.Scan(ctx, mainstay.Range{Prefix: "bank/", AtLSN: lsn}) {
		cache[must(entry, err).Key] = string(entry.Value)
	}
	go func() {
		for change, err := range db.Watch(ctx, mainstay.Selection{Prefix: "bank/", After: lsn}) {
			update(func() { apply(must(change, err)) })
		}
	}()
	activities := map[string]func(int){"transfer": transfer, "transfer 2": transfer, "increment": increment, "lock": holdLock}
	var isOver atomic.Bool
	var workers sync.WaitGroup
	for name, activity := range activities {
		workers.Go(func() {
			for round := 1; !isOver.Load(); round++ {
				activity(round)
				update(func() { rounds[name] = round })
				// The pause leaves processor time for the nodes, and turns at the lock for Python.
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); fmt.Println("progress") {
		var before map[string]int
		update(func() { before = maps.Clone(rounds) })
		for name := range activities {
			until(func() bool { return rounds[name] >= before[name]+20 })
		}
		catchUp()
	}
	isOver.Store(true)
	workers.Wait()
	catchUp()
	report := map[string]any{"rounds": rounds, "longest_ms": longestMS, "moved": moved, "cache": cache}
	update(func() { fmt.Println(string(must(json.Marshal(report)))) })
}
