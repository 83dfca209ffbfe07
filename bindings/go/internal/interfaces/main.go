// The driver for `cargo xtask bench interfaces`. benches/src/interfaces/job.rs describes it.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"ferrite"
)

var lacking = []string{"insert", "protect", "import", "export"}

type job struct {
	db                                        *ferrite.DB
	pool, prefix                              []byte
	call, after                               string
	callers, count, items, bytes, keys, start int
}

func main() {
	j := job{db: must(ferrite.Open(ferrite.Config{Endpoints: os.Args[1:2]})), pool: must(os.ReadFile(os.Args[2]))}
	for {
		count, err := fmt.Scan(&j.call, &j.callers, &j.count, &j.items, &j.bytes, &j.prefix, &j.keys, &j.start, &j.after)
		if errors.Is(err, io.EOF) {
			return
		}
		if must(count, err); slices.Contains(lacking, j.call) {
			fmt.Println("-")
			continue
		}
		var read atomic.Int64
		var loops sync.WaitGroup
		for caller := range j.callers {
			loops.Go(func() { read.Add(int64(j.loop(context.Background(), caller))) })
		}
		loops.Wait()
		fmt.Println(read.Load())
	}
}

func (j *job) loop(ctx context.Context, caller int) (read int) {
	var watch *ferrite.Watch
	if j.call == "watch" {
		watch = must(j.db.Watch(ctx, ferrite.Prefix(j.prefix), ferrite.WatchOptions{}))
		defer watch.Close()
	}
	for i := range j.count {
		if read += j.read(ctx, j.start+(caller*j.count+i)*j.items); watch != nil {
			read += changes(ctx, watch, 1)
		}
	}
	return read
}

func (j *job) read(ctx context.Context, first int) (read int) {
	switch db, key, all := j.db, j.key(first), ferrite.Prefix(j.prefix); j.call {
	case "get":
		return len(must(db.Get(ctx, key)))
	case "entry":
		return len(must(db.GetEntry(ctx, key)).Value)
	case "many":
		keys := make([][]byte, j.items)
		for item := range keys {
			keys[item] = j.key(first + item)
		}
		for _, entry := range must(db.BatchGet(ctx, keys...)) {
			read += len(entry.Value)
		}
	case "snapshot":
		snapshot := db.Snapshot()
		for item := range j.items {
			read += len(must(snapshot.Get(ctx, j.key(first+item))))
		}
	case "stale":
		return len(must(db.StaleSnapshot(all).Get(ctx, key)))
	case "scan":
		all.Start = j.keyOf(j.number(first) % (j.keys - j.items + 1))
		for entry, err := range db.Scan(ctx, all, ferrite.Limit(j.items)) {
			read += len(must(entry, err).Value)
		}
	case "timestamp":
		must(db.Timestamp(ctx))
	case "holder":
		if value, err := db.Holder(ctx, key); !errors.Is(err, ferrite.ErrNotFound) {
			return len(must(value, err))
		}
	case "run":
		must(0, db.Run(ctx, func(txn *ferrite.Txn) error {
			old, err := txn.Get(ctx, key)
			txn.Put(key, j.value(first))
			read = len(old)
			return err
		}))
	case "backlog":
		watch := must(db.Watch(ctx, all, ferrite.WatchOptions{After: must(ferrite.ParseCheckpoint(j.after))}))
		defer watch.Close()
		return changes(ctx, watch, j.items)
	default:
		must(0, j.write(ctx, first, key))
	}
	return read
}

func (j *job) write(ctx context.Context, first int, key []byte) (err error) {
	switch db, value := j.db, j.value(first); j.call {
	case "put", "watch":
		return db.Put(ctx, key, value)
	case "expire":
		return db.Put(ctx, key, value, ferrite.TTL(time.Hour))
	case "delete":
		return errors.Join(db.Put(ctx, key, value), db.Delete(ctx, key))
	case "apply":
		puts := make([]ferrite.Mutation, j.items)
		for item := range puts {
			puts[item] = ferrite.Put(j.key(first+item), j.value(first+item))
		}
		_, err = db.Apply(ctx, []ferrite.Check{ferrite.Absent(j.prefix)}, puts...)
	case "add":
		_, err = db.Apply(ctx, nil, ferrite.Add(key, 1))
	case "fill", "clear":
		err = db.Run(ctx, func(txn *ferrite.Txn) error {
			for item := range j.items {
				txn.Put(j.key(first+item), j.value(first+item))
			}
			return nil
		})
		if err == nil && j.call == "clear" {
			return db.Run(ctx, func(txn *ferrite.Txn) error {
				_, err := txn.DeleteRange(ctx, ferrite.Prefix(j.prefix))
				return err
			})
		}
	case "lock", "guard":
		lock := must(db.Lock(ctx, key, ferrite.LockOptions{}))
		if j.call == "guard" {
			err = db.Run(ctx, func(txn *ferrite.Txn) error {
				txn.Guard(lock)
				txn.Put(j.prefix, value)
				return nil
			})
		}
		return errors.Join(err, lock.Release(ctx))
	default:
		return fmt.Errorf("no such call: %s", j.call)
	}
	return err
}

func changes(ctx context.Context, watch *ferrite.Watch, count int) (read int) {
	for count > 0 {
		for _, change := range must(watch.Next(ctx)).Changes {
			read, count = read+len(change.Value), count-1
		}
	}
	return read
}

func (j *job) number(position int) int {
	return position * 7919 % j.keys
}

func (j *job) key(position int) []byte {
	return j.keyOf(j.number(position))
}

func (j *job) keyOf(number int) []byte {
	return fmt.Appendf(nil, "%s%06d", j.prefix, number)
}

func (j *job) value(position int) []byte {
	return j.pool[101*j.number(position):][:j.bytes]
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
