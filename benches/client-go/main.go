// Command client-go generates the load of the benchmarks ycsb, sustained, cost and tenants with TiKV's client for Go.
//
// The flags describe one data set. The program prints `{}` when it is connected. It then runs one request per line of its
// input, and prints one result per line, both in JSON:
//
//	printf '%s\n' '{"workload":"load"}' '{"workload":"a","seconds":5}' | go run . -pd 127.0.0.1:2379 -txn
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"strings"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"go.uber.org/zap/zapcore"
)

// A request describes one run. It ends after Seconds or Operations if they are not zero, and a load also ends at LoadEnd.
type request struct {
	Workload   string  `json:"workload"`
	Clients    int     `json:"clients"`
	Seconds    float64 `json:"seconds"`
	Operations int64   `json:"operations"`
	// Rate is the offered operations per second of an open loop, or zero for a closed loop. In an open loop, latencies start at
	// the scheduled time, so they include the wait for a free client.
	Rate float64 `json:"rate"`
	// LoadEnd is the number of records that all loads together must write. Zero means each record once, and more overwrite them.
	LoadEnd int64 `json:"load_end"`
	// Seed makes the choice of records independent of earlier runs, if it is not zero.
	Seed uint64 `json:"seed"`
	// Continues makes the percentiles also cover the runs since the last one that did not continue.
	Continues bool `json:"continues"`
	// Locking is optimistic, pessimistic or fair. Fair locking is the kind of pessimistic locking that TiDB uses.
	Locking string `json:"locking"`
	// Commit is the fastest protocol that a transaction may use: 1pc, async or 2pc.
	Commit string `json:"commit"`
}

// A result counts the records of a load, and the operations of other workloads. Latencies include retries.
type result struct {
	Operations int64 `json:"operations"`
	// Seconds ends at the deadline, and PerSecond excludes the operations that finished after it.
	Seconds   float64 `json:"seconds"`
	PerSecond float64 `json:"per_second"`
	P50       uint32  `json:"p50_us"`
	P99       uint32  `json:"p99_us"`
	Retries   int64   `json:"retries"`
	// Records and Written count the records that exist, and those that this process has written in all runs.
	Records int64 `json:"records"`
	Written int64 `json:"written"`
	// Timeline has the operations of each whole second.
	Timeline []int64 `json:"timeline"`
}

func main() {
	if err := serve(); err != nil {
		fmt.Fprintln(os.Stderr, "client-go:", err)
		os.Exit(2)
	}
}

func serve() error {
	var data dataSet
	pd := flag.String("pd", "127.0.0.1:2379", "PD addresses, separated by commas")
	isTxn := flag.Bool("txn", false, "use transactions instead of the raw API")
	keyspace := flag.String("keyspace", "", "use API V2 with this keyspace")
	var security config.Security
	flag.StringVar(&security.ClusterSSLCA, "ca-path", "", "CA certificate, which enables TLS")
	flag.StringVar(&security.ClusterSSLCert, "cert-path", "", "client certificate")
	flag.StringVar(&security.ClusterSSLKey, "key-path", "", "private key of the client certificate")
	flag.StringVar(&data.prefix, "prefix", "ycsb/", "prefix of all keys")
	flag.Int64Var(&data.records, "records", 100_000, "number of records")
	flag.IntVar(&data.valueBytes, "value", 1024, "bytes per value")
	flag.Int64Var(&data.batch, "batch", 64, "records per request or transaction of the workloads load and batch")
	flag.BoolVar(&data.isUniform, "uniform", false, "choose records uniformly instead of by a Zipfian distribution")
	flag.Parse()
	if data.records < 100 || data.records >= recordsMax || data.batch < 1 || data.valueBytes < 1 || data.valueBytes >= noiseBytes {
		return errors.New("expected 100 to 2 billion records, a positive batch size, and values of 1 byte to 16 MiB")
	}
	// The client logs every retry, to standard output.
	log.SetLevel(zapcore.FatalLevel)
	// The heap is small, so the default would spend much of the shared CPU on garbage collection.
	debug.SetGCPercent(400)

	client, err := connect(strings.Split(*pd, ","), *isTxn, *keyspace, security)
	if err != nil {
		return fmt.Errorf("connect to %s: %w", *pd, err)
	}
	generator := newGenerator(client, data)
	fmt.Println("{}")
	input, output := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	for input.Scan() {
		request, err := parseRequest(input.Bytes())
		if err != nil {
			return fmt.Errorf("invalid request %s: %w", input.Text(), err)
		}
		result, err := generator.run(request)
		if err != nil {
			return fmt.Errorf("workload %s: %w", request.Workload, err)
		}
		if err := output.Encode(result); err != nil {
			return err
		}
	}
	return input.Err()
}

func parseRequest(line []byte) (request, error) {
	r := request{Clients: 64, Locking: "optimistic", Commit: "1pc"}
	decoder := json.NewDecoder(bytes.NewReader(line))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&r); err != nil {
		return r, err
	}
	_, isKnown := workloads[r.Workload]
	switch {
	case !isKnown:
		return r, errors.New("unknown workload")
	case r.Clients < 1:
		return r, errors.New("expected at least one client")
	case r.Workload != "load" && r.Seconds <= 0 && r.Operations <= 0:
		return r, errors.New("expected seconds or operations")
	case r.Rate < 0 || r.Rate > 0 && r.Workload == "load":
		return r, errors.New("expected a positive rate, and none for a load")
	case r.Locking != "optimistic" && r.Locking != "pessimistic" && r.Locking != "fair":
		return r, errors.New("expected optimistic, pessimistic or fair locking")
	case r.Commit != "1pc" && r.Commit != "async" && r.Commit != "2pc":
		return r, errors.New("expected the commit protocol 1pc, async or 2pc")
	}
	return r, nil
}
