package mainstay

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

func TestKeysAndValuesStayAsTheyAre(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	for key, value := range map[string][]byte{
		"a/../b?c#d+ %": []byte("größer \u2028<"),
		"\x00\xff":      {0, 0xff},
		"empty":         nil,
		"largest":       bytes.Repeat([]byte{0xff}, 16<<20),
	} {
		written := must(db.Put(ctx, key, value))
		entry := must(db.Get(ctx, key))
		equal(t, entry.Key == key && bytes.Equal(entry.Value, value) && entry.Version == written.LSN, true)
		equal(t, describe(db.Scan(ctx, Range{Prefix: key, KeysOnly: true})), key+"=")
		must(db.Delete(ctx, key))
		_, err := db.Get(ctx, key)
		is(t, err, ErrNotFound)
	}
	must(db.Put(ctx, "brief", nil, TTL(time.Hour)))
	equal(t, time.Until(must(db.Get(ctx, "brief")).ExpiresAt).Round(time.Hour), time.Hour)
	_, err := db.Put(ctx, "brief", nil, TTL(0))
	is(t, err, ErrNotExecuted)
	equal(t, must(db.Increment(ctx, "n", math.MaxInt64)), math.MaxInt64)
	equal(t, must(db.Increment(ctx, "n", 0)), math.MaxInt64)
}

func TestABatchNeedsAllItsConditions(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	first := must(db.Put(ctx, "old/1", nil, If(Absent("old/1")), Ack("replicated")))
	equal(t, first.Level, "replicated")
	batch := func(last Condition) *Batch {
		conditions := []Condition{Exists("old/1"), HasValue("old/1", nil), last}
		return new(Batch).If(conditions...).Increment("n", 2).DeletePrefix("old/").Put("new", []byte("1"))
	}
	_, err := db.Write(ctx, batch(HasVersion("old/1", first.LSN+1)))
	is(t, err, ErrConditionFailed, ErrNotExecuted)
	failure, _ := errors.AsType[*Error](err)
	equal(t, failure.Condition == 2 && failure.Version == first.LSN, true)
	equal(t, must(db.Write(ctx, batch(HasVersion("old/1", first.LSN)))).Incremented[0], 2)
	equal(t, describe(db.Scan(ctx, Range{})), "n=2 new=1")
}

func TestAScanShowsOneMoment(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	var batch Batch
	for n := range 2500 {
		batch.Put(fmt.Sprintf("k/%04d", n), nil)
	}
	filled := must(db.Write(ctx, &batch))
	count := 0
	for entry, err := range db.Scan(ctx, Range{Prefix: "k/"}) {
		equal(t, must(entry, err).Key, fmt.Sprintf("k/%04d", count))
		if count++; count == 1 {
			must(db.Write(ctx, new(Batch).DeletePrefix("k/")))
		}
	}
	equal(t, count, 2500)
	equal(t, describe(db.Scan(ctx, Range{End: "k/1001", Reverse: true, Limit: 2, AtLSN: filled.LSN})), "k/1000= k/0999=")
}

func TestATransactionReadsItsOwnWrites(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	seed, err := strconv.ParseUint(os.Getenv("MAINSTAY_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("MAINSTAY_SEED=%d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	key := func() string { return string([]byte{"ab"[random.IntN(2)], "\x00x\xff"[random.IntN(3)]}) }
	model := map[string]string{}
	expected := func(keys Range) string {
		var words []string
		for _, key := range slices.Sorted(maps.Keys(model)) {
			if strings.HasPrefix(key, keys.Prefix) && key >= keys.Start && (keys.End == "" || key < keys.End) {
				words = append(words, key+"="+model[key])
			}
		}
		if keys.Reverse {
			slices.Reverse(words)
		}
		return strings.Join(words[:min(len(words), keys.Limit)], " ")
	}
	for round := range 60 {
		is(t, db.Transaction(ctx, func(tx *Tx) error {
			for step := range 3 {
				if key := key(); random.IntN(3) == 0 {
					tx.Delete(key)
					delete(model, key)
				} else {
					model[key] = fmt.Sprint(round, step)
					tx.Put(key, []byte(model[key]))
				}
				bound := func() string { return key()[:2*random.IntN(2)] }
				keys := Range{Prefix: key()[:random.IntN(2)], Start: bound(), End: bound(), Limit: 1 + random.IntN(6), Reverse: step == 1}
				equal(t, describe(tx.Scan(ctx, keys)), expected(keys))
				read := key()
				entry, _ := tx.Get(ctx, read)
				equal(t, string(entry.Value), model[read])
			}
			return nil
		}), nil)
		equal(t, describe(db.Scan(ctx, Range{})), expected(Range{Limit: 6}))
	}
}

func TestATransactionRunsAgainOnlyAfterAConflict(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	must(db.Put(ctx, "job/2", nil))
	for other, expected := range map[string]int{"missing": 2, "job/1": 2, "job/3": 1, "unread": 1} {
		runs := 0
		is(t, db.Transaction(ctx, func(tx *Tx) error {
			_, _ = tx.Get(ctx, "missing")
			if runs++; runs == 1 {
				must(db.Put(ctx, other, nil))
				equal(t, describe(tx.Scan(ctx, Range{Prefix: "job/", Limit: 1})), "job/2=")
			}
			tx.Put("result", []byte(other))
			return nil
		}), nil)
		equal(t, runs, expected)
		must(db.Delete(ctx, other))
	}
	stop := errors.New("stop")
	is(t, db.Transaction(ctx, func(tx *Tx) error { tx.Delete("job/2"); return stop }), stop)
	is(t, db.Transaction(ctx, func(tx *Tx) error {
		tx.Put("copy", must(tx.Get(ctx, "result")).Value)
		tx.Delete("job/2", If(Absent("result")))
		return nil
	}), ErrConditionFailed)
	must(db.Get(ctx, "job/2"))
}

func TestAWatchReturnsEachKindOfChange(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	db := connect(t, startNode(t).http)
	before := must(db.LSN(ctx))
	must(db.Write(ctx, new(Batch).Put("w/\xff", []byte{0}).Put("other", nil).Delete("w/a")))
	must(db.Write(ctx, new(Batch).DeletePrefix("w")))
	must(db.Put(ctx, "w/b", nil, TTL(time.Millisecond)))
	next, stop := iter.Pull2(db.Watch(ctx, Selection{Prefix: "w/", After: before}))
	defer stop()
	var ids []string
	for _, expected := range []string{"put w/\xff \x00;delete w/a ;", "delete_range w/ w0;", "put w/b ;", "delete w/b ;expired"} {
		change, err, _ := next()
		found := ""
		for _, op := range must(change, err).Operations {
			found += op.Kind + " " + op.Key + " " + string(op.Value) + op.End + ";"
		}
		equal(t, found+map[bool]string{true: "expired"}[change.IsExpiry], expected)
		ids = append(ids, change.ID)
	}
	for change, err := range db.Watch(ctx, Selection{Key: "w/b", AfterID: ids[2]}) {
		equal(t, must(change, err).ID, ids[3])
		break
	}
	db.Close()
	_, err, _ := next()
	equal(t, refusedWith(err, "CLOSED"), true)
}
