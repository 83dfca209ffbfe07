// Package ferritetest gives each test an empty Ferrite database.
package ferritetest

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"

	"ferrite"
)

// timeout allows for an overloaded machine.
const timeout = time.Minute

// A Server is the database of one test.
type Server struct {
	// Endpoint is the host:port of its entry port.
	Endpoint string `json:"entry"`
	// TLS has the paths for [ferrite.LoadTLS], if the flags include --tls.
	TLS struct{ CA, Cert, Key string }
	// Prefix is a key prefix that no other test has, even on a shared server.
	Prefix string
}

// Start runs `ferrite playground --throwaway` with flags, and waits until it serves. The binary is the one that FERRITE_BIN names,
// or else the one on PATH. The server exits and deletes its data when the test ends or this process dies.
//
// If FERRITE_TEST_ENDPOINT names the entry port of a running server, such as a container, tests share that one and its data
// instead. Nothing is then started, stopped or deleted, and flags are ignored.
func Start(t testing.TB, flags ...string) *Server {
	t.Helper()
	server := &Server{Endpoint: os.Getenv("FERRITE_TEST_ENDPOINT"), Prefix: "test-" + rand.Text() + "/"}
	if server.Endpoint == "" {
		server.start(t, cmp.Or(os.Getenv("FERRITE_BIN"), "ferrite"), flags)
	}
	return server
}

// Open returns a client of the server, which is closed when the test ends. For a keyspace or other settings, pass Endpoint to
// [ferrite.Open] instead.
func (s *Server) Open(t testing.TB) *ferrite.DB {
	t.Helper()
	tlsConfig, err := ferrite.LoadTLS(s.TLS.CA, s.TLS.Cert, s.TLS.Key)
	if err != nil {
		t.Fatal(err)
	}
	db, err := ferrite.Open(ferrite.Config{Endpoints: []string{s.Endpoint}, TLS: tlsConfig, Timeout: timeout})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func (s *Server) start(t testing.TB, binary string, flags []string) {
	t.Helper()
	command := exec.Command(binary, append([]string{"playground", "--throwaway", "--json"}, flags...)...)
	command.Stderr = os.Stderr
	output, err := command.StdoutPipe()
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		t.Fatalf("start %s: %v; install the server, set FERRITE_BIN to its path, or set FERRITE_TEST_ENDPOINT", binary, err)
	}
	kill := func() { _ = command.Process.Kill() }
	t.Cleanup(func() {
		defer time.AfterFunc(timeout, kill).Stop()
		_ = command.Process.Signal(syscall.SIGTERM)
		_ = command.Wait()
	})
	defer time.AfterFunc(timeout, kill).Stop()
	if json.NewDecoder(output).Decode(s) != nil || s.Endpoint == "" {
		t.Fatalf("start %s: the server reported no entry port; see its standard error, and use release 0.5 or later", binary)
	}
}
