package main

// Translates the suite's operations. Every transaction is optimistic and serializable, whatever its options say.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"ferrite"
)

var errOfFunction = errors.New("the function of a run has failed")

type client struct {
	*ferrite.DB
	config ferrite.Config
}

func operate(ctx context.Context, operation string, f fields) (string, error) {
	noun, verb, _ := strings.Cut(operation, ".")
	switch on := f.handle("on"); {
	case operation == "cancel":
		f.handle("call").(context.CancelFunc)()
	case operation == "drop":
		on.(*ferrite.Watch).Close()
	case operation == "txns.connect":
		config := ferrite.Config{Endpoints: f.list("endpoints"), Keyspace: f.options()["keyspace"]}
		return "", connect(f["as"], config, f.options().duration("deadline"))
	case verb == "stale_time":
		at, err := on.(*ferrite.StaleSnapshot).StaleTime(ctx)
		return numberText(uint64(max(at.UnixMilli(), 0)), err)
	case noun == "txns":
		return onClient(ctx, on.(client), verb, f)
	case noun == "txn":
		return onTxn(ctx, on.(*ferrite.Txn), verb, f)
	case noun == "lease":
		return onLock(ctx, on.(*ferrite.Lock), verb)
	case noun == "watch":
		return batchText(on.(*ferrite.Watch).Next(ctx))
	default:
		return read(ctx, on.(ferrite.Reader), verb, f)
	}
	return "", nil
}

func connect(name string, config ferrite.Config, timeout time.Duration) error {
	config.Timeout = timeout
	db, err := ferrite.Open(config)
	handles.Store(name, client{db, config})
	return err
}

func onClient(ctx context.Context, db client, verb string, f fields) (string, error) {
	switch verb {
	case "with_deadline":
		return "", connect(f["as"], db.config, time.Duration(f.number("deadline_ms"))*time.Millisecond)
	case "close":
		return "", db.Close()
	case "timestamp":
		return numberText(db.Timestamp(ctx))
	case "begin":
		handles.Store(f["as"], db.Begin())
	case "snapshot":
		handles.Store(f["as"], db.SnapshotAt(f.number("ts")))
	case "stale_snapshot":
		handles.Store(f["as"], db.StaleSnapshot(f.keys()))
	case "run":
		return run(ctx, db, f)
	case "apply", "try_apply":
		return apply(ctx, db, verb, f)
	case "outcome":
		outcome, err := db.Outcome(ctx, f["token"])
		if !outcome.Committed {
			return "outcome=rolled_back", err
		}
		return fmt.Sprint("outcome=committed number=", outcome.CommitTS), err
	case "holder":
		return valueText(db.Holder(ctx, f.bytes("key")))
	case "lock":
		return lock(ctx, db, f)
	case "watch":
		return watch(ctx, db, f)
	case "put":
		return "", db.Put(ctx, f.bytes("key"), f.bytes("value"), f.expiry()...)
	case "put_keeping_ttl":
		return "", db.Put(ctx, f.bytes("key"), f.bytes("value"), ferrite.KeepTTL())
	case "delete":
		return "", db.Delete(ctx, f.bytes("key"))
	default:
		return read(ctx, db, verb, f)
	}
	return "", nil
}

func onTxn(ctx context.Context, txn *ferrite.Txn, verb string, f fields) (string, error) {
	switch key, value := f.bytes("key"), f.bytes("value"); verb {
	case "put":
		txn.Put(key, value, f.expiry()...)
	case "put_keeping_ttl":
		txn.Put(key, value, ferrite.KeepTTL())
	case "batch_put":
		for _, pair := range f.list("pairs") {
			key, value, _ := strings.Cut(pair, ":")
			txn.Put(unhex(key), unhex(value))
		}
	case "delete":
		txn.Delete(key)
	case "delete_range":
		return numberText(txn.DeleteRange(ctx, f.keys()))
	case "guard":
		txn.Guard(f.handle("lease").(*ferrite.Lock))
	case "start_ts":
		return numberText(txn.Timestamp(ctx))
	case "commit":
		return numberText(txn.Commit(ctx))
	case "rollback":
		txn.Rollback()
	default:
		return read(ctx, txn, verb, f)
	}
	return "", nil
}

func onLock(ctx context.Context, lock *ferrite.Lock, verb string) (string, error) {
	switch verb {
	case "is_held":
		return numberText(bit(lock.Held()), nil)
	case "lost":
		<-lock.Context().Done()
		return numberText(bit(errors.Is(context.Cause(lock.Context()), ferrite.ErrLeaseLost)), nil)
	}
	if err := lock.Release(ctx); !errors.Is(err, ferrite.ErrLeaseLost) {
		return numberText(1, err)
	}
	return numberText(0, nil)
}

func read(ctx context.Context, reader ferrite.Reader, verb string, f fields) (string, error) {
	switch verb {
	case "get", "get_for_update":
		return valueText(reader.Get(ctx, f.bytes("key")))
	case "get_entry":
		if entry, err := reader.GetEntry(ctx, f.bytes("key")); !errors.Is(err, ferrite.ErrNotFound) {
			return "entries=" + entryText(entry), err
		}
		return "", nil
	case "expiry":
		entry, err := reader.GetEntry(ctx, f.bytes("key"))
		return numberText(expiryMs(entry), err)
	case "batch_get", "batch_get_entries":
		return entriesText(reader.BatchGet(ctx, mapped(f.list("keys"), unhex)...))
	case "scan", "scan_entries":
		return entriesText(scan(ctx, reader, f))
	}
	return "", errors.ErrUnsupported
}

func scan(ctx context.Context, reader ferrite.Reader, f fields) (entries []ferrite.Entry, _ error) {
	var options []ferrite.ScanOption
	if f["limit"] != "" {
		options = append(options, ferrite.Limit(int(f.number("limit"))))
	}
	if f.flag("reverse") {
		options = append(options, ferrite.Reverse())
	}
	if f.flag("keys_only") {
		options = append(options, ferrite.KeysOnly())
	}
	for entry, err := range reader.Scan(ctx, f.keys(), options...) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

func run(ctx context.Context, db client, f fields) (string, error) {
	key, calls := f.bytes("key"), uint64(0)
	var next []byte
	err := db.Run(ctx, func(txn *ferrite.Txn) error {
		calls++
		value, err := txn.Get(ctx, key)
		if err != nil && !errors.Is(err, ferrite.ErrNotFound) {
			return err
		}
		next = fmt.Append(nil, integer("0"+string(value))+1)
		txn.Put(key, next)
		switch err = nil; {
		case calls <= f.number("conflicts"):
			_, err = db.Apply(ctx, nil, ferrite.Add(key, 100))
		case f["then"] == "commit":
			_, err = txn.Commit(ctx)
		case f["then"] == "fail":
			err = errOfFunction
		}
		return err
	})
	if errors.Is(err, errOfFunction) {
		return numberText(calls, nil)
	}
	return fmt.Sprintf("number=%d value=%x", calls, next), err
}

func apply(ctx context.Context, db client, verb string, f fields) (string, error) {
	checks := mapped(f.list("checks"), check)
	if lock, isGuarded := f.handle("lease").(*ferrite.Lock); isGuarded {
		checks = append(checks, lock.Guard())
	}
	applied, err := db.Apply(ctx, checks, mapped(f.list("mutations"), mutation)...)
	var failed *ferrite.Error
	if verb == "try_apply" && errors.Is(err, ferrite.ErrCheckFailed) && errors.As(err, &failed) {
		return failedText(failed), nil
	}
	counters := joined(applied.Counters, func(counter int64) string { return fmt.Sprint(counter) })
	return fmt.Sprintf("number=%d counters=%s", applied.CommitTS, counters), err
}

func failedText(failed *ferrite.Error) string {
	if failed.Current == nil {
		return fmt.Sprintf("failed=%d", failed.Check)
	}
	return fmt.Sprintf("failed=%d entries=%s", failed.Check, entryText(*failed.Current))
}

func lock(ctx context.Context, db client, f fields) (string, error) {
	acquire, options := db.Lock, f.options()
	if options["wait"] == "0ms" {
		acquire = db.TryLock
	}
	settings := ferrite.LockOptions{TTL: options.duration("ttl"), Wait: options.duration("wait"), Value: f.bytes("value")}
	lock, err := acquire(ctx, f.bytes("key"), settings)
	if err != nil {
		return "", err
	}
	handles.Store(f["as"], lock)
	return numberText(lock.Token(), nil)
}

func watch(ctx context.Context, db client, f fields) (string, error) {
	options := f.options()
	watch, err := db.Watch(ctx, f.keys(), ferrite.WatchOptions{
		After:     must(ferrite.ParseCheckpoint(cmp.Or(options["after"], "0"))),
		Snapshot:  options.flag("snapshot"),
		OldValues: options.flag("old-values"),
		Progress:  options.duration("progress-interval"),
	})
	if err != nil {
		return "", err
	}
	if replaced, isWatch := f.handle("as").(*ferrite.Watch); isWatch {
		replaced.Close()
	}
	handles.Store(f["as"], watch)
	return checkpointText(watch.Checkpoint()), nil
}

func check(text string) ferrite.Check {
	parts := strings.Split(text, ":")
	switch key, value := unhex(parts[1]), unhex(parts[2]); parts[0] {
	case "exists":
		return ferrite.Exists(key)
	case "absent":
		return ferrite.Absent(key)
	case "value":
		return ferrite.Equals(key, value)
	case "at_least":
		return ferrite.AtLeast(key, integer(string(value)))
	case "at_most":
		return ferrite.AtMost(key, integer(string(value)))
	default:
		return ferrite.Unchanged(key, uint64(integer(parts[3])))
	}
}

func mutation(text string) ferrite.Mutation {
	parts := strings.Split(text, ":")
	options := expiry(integer(parts[4]), integer(parts[5]))
	switch key, value, operand := unhex(parts[1]), unhex(parts[2]), integer(parts[3]); parts[0] {
	case "put":
		return ferrite.Put(key, value, options...)
	case "keep":
		return ferrite.Put(key, value, append(options, ferrite.KeepTTL())...)
	case "add":
		return ferrite.Add(key, operand, options...)
	case "min":
		return ferrite.Min(key, operand, options...)
	case "max":
		return ferrite.Max(key, operand, options...)
	default:
		return ferrite.Delete(key)
	}
}

func (f fields) expiry() []ferrite.Expiry {
	return expiry(int64(f.number("ttl_ms")), int64(f.number("expires_at")))
}

func expiry(ttlMs, expiresAt int64) []ferrite.Expiry {
	switch {
	case ttlMs != 0:
		return []ferrite.Expiry{ferrite.TTL(time.Duration(ttlMs) * time.Millisecond)}
	case expiresAt == 0:
		return nil
	}
	return []ferrite.Expiry{ferrite.ExpiresAt(time.UnixMilli(expiresAt))}
}

func checkpointText(checkpoint ferrite.Checkpoint) string {
	return fmt.Sprintf("number=%d checkpoint=%s", checkpoint.TS, checkpoint)
}

func numberText(number any, err error) (string, error) {
	return fmt.Sprint("number=", number), err
}

func valueText(value []byte, err error) (string, error) {
	if errors.Is(err, ferrite.ErrNotFound) {
		return "", nil
	}
	return fmt.Sprintf("value=%x", value), err
}

func entriesText(entries []ferrite.Entry, err error) (string, error) {
	pairs := joined(entries, func(entry ferrite.Entry) string { return fmt.Sprintf("%x:%x", entry.Key, entry.Value) })
	return "pairs=" + pairs + " entries=" + joined(entries, entryText), err
}

func entryText(entry ferrite.Entry) string {
	return fmt.Sprintf("%x:%x:%d:%d", entry.Key, entry.Value, entry.CommitTS, expiryMs(entry))
}

func batchText(batch ferrite.ChangeBatch, err error) (string, error) {
	changes := joined(batch.Changes, func(c ferrite.Change) string {
		old, ms := "-", expiryMs(c.Entry)
		if c.OldValue != nil {
			old = fmt.Sprintf("%x", c.OldValue)
		}
		return fmt.Sprintf("%s:%x:%x:%x:%s:%d:%d:%d:%d", c.Kind, c.Key, c.EndKey, c.Value, old, c.CommitTS, c.StartTS, ms, bit(c.Expired))
	})
	return fmt.Sprintf("%s snapshot=%t changes=%s", checkpointText(batch.Checkpoint), batch.Snapshot, changes), err
}

func expiryMs(entry ferrite.Entry) int64 {
	return max(0, entry.ExpiresAt.UnixMilli())
}

func bit(flag bool) int {
	if flag {
		return 1
	}
	return 0
}
