// Command histories runs client-go against a cluster until its standard input is closed, and then checks with Porcupine that
// raw keys and transactions were linearizable. A write whose error promises "not written" must never be read.
//
// The exit code is 0 if the histories are consistent, 1 for a violation, and 2 if there is no verdict.
package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"go.uber.org/zap/zapcore"
)

const (
	workersPerWorkload = 4
	pause              = 100 * time.Millisecond
	// The workers share a few registers, and move on to new ones regularly. That keeps each history short enough to check.
	registersInUse   = 4
	registerLifetime = 20 * time.Second
	// The limit for the final reads of a workload, and for checking them.
	phaseTimeout = time.Minute
)

var errViolation = errors.New("not linearizable")

type options struct {
	pd                    []string
	api                   kvrpcpb.APIVersion
	keyspace, prefix, out string
	seed                  uint64
}

// A workload records its operations in the history that it was connected with.
type workload interface {
	step(register string, random *rand.Rand)
	read(register string) error
}

type run struct {
	name     string
	connect  func(options, *history) (workload, error)
	history  *history
	workload workload
}

func main() {
	log.SetLevel(zapcore.FatalLevel)
	o, err := parseFlags()
	if err == nil {
		err = runAll(o)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "histories:", err)
		if errors.Is(err, errViolation) {
			os.Exit(1)
		}
		os.Exit(2)
	}
}

func parseFlags() (o options, err error) {
	pd := flag.String("pd", "", "PD's addresses, separated by commas")
	api := flag.String("api", "v1", "the cluster's API version: v1 or v2")
	flag.StringVar(&o.keyspace, "keyspace", "DEFAULT", "the keyspace, on API V2")
	flag.StringVar(&o.prefix, "prefix", "go/", "the prefix of all keys")
	flag.StringVar(&o.out, "out", os.TempDir(), "the directory for the diagram of a violation")
	flag.Uint64Var(&o.seed, "seed", 0, "the seed of the workers' choices")
	flag.Parse()
	version, isKnown := map[string]kvrpcpb.APIVersion{"v1": kvrpcpb.APIVersion_V1, "v2": kvrpcpb.APIVersion_V2}[*api]
	if *pd == "" || !isKnown {
		return o, errors.New("--pd is required, and --api must be v1 or v2")
	}
	o.pd, o.api = strings.Split(*pd, ","), version
	return o, nil
}

func runAll(o options) (err error) {
	runs := []*run{{name: "raw", connect: connectRaw}, {name: "txn", connect: connectTxn}}
	for _, r := range runs {
		r.history = newHistory()
		if r.workload, err = r.connect(o, r.history); err != nil {
			return fmt.Errorf("connect the %s client: %w", r.name, err)
		}
	}
	var isOver atomic.Bool
	var workers sync.WaitGroup
	for i := range workersPerWorkload * len(runs) {
		workers.Go(func() { runs[i%len(runs)].work(rand.New(rand.NewPCG(o.seed, uint64(i))), &isOver) })
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	isOver.Store(true)
	workers.Wait()

	var summaries []string
	for _, r := range runs {
		err = errors.Join(err, r.readAll(), r.check(o.out))
		writes := r.history.writes()
		if writes[done] == 0 {
			err = errors.Join(err, fmt.Errorf("no %s write succeeded", r.name))
		}
		const format = "%s: %d writes done, %d rejected, %d unknown"
		summaries = append(summaries, fmt.Sprintf(format, r.name, writes[done], writes[rejected], writes[unknown]))
	}
	fmt.Println("client-go:", strings.Join(summaries, "; "))
	return err
}

func (r *run) work(random *rand.Rand, isOver *atomic.Bool) {
	for !isOver.Load() {
		// The start time keeps the keys apart from those of earlier runs.
		generation := int(r.history.now() / registerLifetime)
		r.workload.step(fmt.Sprintf("%d-%d-%d", r.history.start.UnixMilli(), generation, random.IntN(registersInUse)), random)
		time.Sleep(pause)
	}
}

// readAll reads every register once more, which reveals writes that were lost or applied after their register went out of use.
func (r *run) readAll() error {
	deadline := time.Now().Add(phaseTimeout)
	for _, register := range r.history.names() {
		for err := r.workload.read(register); err != nil; err = r.workload.read(register) {
			if time.Now().After(deadline) {
				return fmt.Errorf("read %s register %s: %w", r.name, register, err)
			}
			time.Sleep(pause)
		}
	}
	return nil
}

func (r *run) check(out string) error {
	deadline := time.Now().Add(phaseTimeout)
	for _, register := range r.history.names() {
		operations := r.history.registers[register]
		// Porcupine takes a timeout of zero for none.
		timeout := max(time.Until(deadline), time.Second)
		result, info := porcupine.CheckOperationsVerbose(registerModel, effective(operations), timeout)
		switch result {
		case porcupine.Unknown:
			return fmt.Errorf("the check of %s register %s timed out", r.name, register)
		case porcupine.Illegal:
			path := filepath.Join(out, fmt.Sprintf("%s-%s.html", r.name, register))
			err := fmt.Errorf("%s register %s is %w; see %s", r.name, register, errViolation, path)
			if write, isBroken := brokenPromise(operations); isBroken {
				err = fmt.Errorf("%w: %v was rejected %v into the run, but its value was read", err, write, write.end)
			}
			return errors.Join(err, porcupine.VisualizePath(registerModel, info, path))
		}
	}
	return nil
}
