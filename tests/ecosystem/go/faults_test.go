package ecosystem

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
)

const (
	accountCount = 20
	balanceFirst = 100
	tellerCount  = 8
)

// A bank moves money between accounts in every way that the client can commit. Each teller also counts its transfers in a key of its own,
// within the same transaction, so that one that was acknowledged and lost shows, as does one that was refused and done.
type bank struct {
	db
	accounts  [][]byte
	transfers atomic.Int64
}

func TestBankOutlivesFaults(t *testing.T) {
	c := start(t, 3)
	bank := &bank{db: db{c.txns(), t}, accounts: numbered("account", accountCount)}
	bank.write(strconv.Itoa(balanceFirst), bank.accounts...)
	open, closeDoors := context.WithCancel(ctx)
	var tellers sync.WaitGroup
	defer tellers.Wait()
	defer closeDoors()
	for _, own := range numbered("teller", tellerCount) {
		tellers.Go(func() { bank.serve(open, own) })
	}

	victims := c.stores
	if testing.Short() {
		victims = victims[:1]
	}
	for i, store := range victims {
		c.ctl("region", "--txn", "--split-at", string(bank.accounts[5+5*i]))
		bank.goesOn("a split")
		for _, n := range []*node{store, c.pds[i]} {
			for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
				n.end(signal)
				bank.goesOn(fmt.Sprint(n.addr, " was ", signal))
				n.start()
				c.settle()
			}
			require.NoError(t, n.process.Process.Signal(syscall.SIGSTOP))
			bank.goesOn(n.addr + " hung")
			require.NoError(t, n.process.Process.Signal(syscall.SIGCONT))
			c.settle()
		}
	}
	all := slices.Concat(c.pds, c.stores)
	for _, n := range all {
		n.kill()
	}
	for _, n := range all {
		n.start()
	}
	bank.goesOn("all were killed")
	t.Logf("%d transfers", bank.transfers.Load())
}

// goesOn waits for further transfers, and then for a reading of all accounts, whose sum must be the first one.
func (k *bank) goesOn(after string) {
	begin, wanted := time.Now(), k.transfers.Load()+5*tellerCount
	eventually(k.T, "the bank goes on after "+after, func() error {
		if lacking := wanted - k.transfers.Load(); lacking > 0 {
			return fmt.Errorf("%d transfers to go", lacking)
		}
		now, err := k.GetTimestamp(ctx)
		if err != nil {
			return err
		}
		found, err := k.GetSnapshot(now).BatchGet(ctx, k.accounts)
		if err != nil {
			return err
		}
		sum := 0
		for _, entry := range found {
			sum += number(entry)
		}
		require.Equal(k, accountCount*balanceFirst, sum)
		return nil
	})
	k.Logf("%s: went on within %v", after, time.Since(begin).Round(time.Millisecond))
}

func (k *bank) serve(open context.Context, own []byte) {
	least, most := 0, 0
	for open.Err() == nil {
		counted, err := k.transfer(own)
		if counted >= 0 && (counted < least || counted > most) {
			k.Errorf("%s has counted %d transfers, not between %d and %d", own, counted, least, most)
			return
		}
		least = max(least, counted)
		if err == nil {
			least, most = counted+1, counted+1
			k.transfers.Add(1)
		} else if tikverr.IsErrorUndetermined(err) {
			most = max(most, counted+1)
		}
	}
}

// transfer tells what the teller had counted before, or -1 if it did not get to know.
func (k *bank) transfer(own []byte) (int, error) {
	txn, err := k.Begin()
	if err != nil {
		return -1, err
	}
	defer txn.Rollback()
	pair := rand.Perm(accountCount)
	keys := [][]byte{k.accounts[pair[0]], k.accounts[pair[1]], own}
	txn.SetEnableAsyncCommit(rand.N(2) == 0)
	txn.SetEnable1PC(rand.N(2) == 0)
	if rand.N(2) == 0 {
		txn.SetPessimistic(true)
		if err := txn.LockKeys(ctx, kv.NewLockCtx(txn.StartTS(), 1000, time.Now()), keys...); err != nil {
			return -1, err
		}
	}
	found, err := txn.BatchGet(ctx, keys)
	if err != nil {
		return -1, err
	}
	amount := rand.N(10)
	for i, change := range []int{-amount, amount, 1} {
		must(0, txn.Set(keys[i], b(strconv.Itoa(number(found[string(keys[i])])+change))))
	}
	return number(found[string(own)]), txn.Commit(ctx)
}

func number(entry kv.ValueEntry) int {
	if entry.Value == nil {
		return 0
	}
	return must(strconv.Atoi(string(entry.Value)))
}
