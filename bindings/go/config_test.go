package ferrite_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

func TestTLSAndProfiles(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t, "--tls", "--api-version", "v2"), t.Context()
	// This directory has the certificates of another cluster.
	dir := t.TempDir()
	must(ctl(t, "security", "certificates", "--dir", dir, "app").Output())
	put := func(ca, keyspace string) error {
		config := ferrite.Config{Endpoints: []string{server.Endpoint}, Keyspace: keyspace, Timeout: time.Minute}
		config.TLS = must(ferrite.LoadTLS(ca, server.TLS.Cert, server.TLS.Key))
		return must(ferrite.Open(config)).Put(ctx, []byte("a"), []byte("1"))
	}
	is(t, put(server.TLS.CA, "DEFAULT"), nil)
	is(t, put(server.TLS.CA, "missing"), ferrite.ErrConfiguration)
	is(t, put(dir+"/ca.pem", "DEFAULT"), ferrite.ErrConfiguration)
	is(t, errorOf(open(t, server.Endpoint).Timestamp(ctx)), ferrite.ErrConfiguration)

	profile := dir + "/app.profile"
	write := func(text string) { is(t, os.WriteFile(profile, []byte(text), 0o600), nil) }
	read := func(path string) string { return string(must(os.ReadFile(path))) }
	head := "# for a test\nendpoints = 127.0.0.1:0\nentry-endpoints = " + server.Endpoint + "\nkeyspace = DEFAULT\nlater = 1\n"
	identity, ca := read(server.TLS.Cert)+read(server.TLS.Key), read(server.TLS.CA)
	write(head + read(dir+"/app.pem") + read(dir+"/app.key") + ca)
	db := open(t, profile)
	is(t, errorOf(db.Get(ctx, []byte("a"))), ferrite.ErrConfiguration)
	write("\ufeff" + strings.ReplaceAll(head+identity+ca, "\n", "\r\n"))
	equal(t, string(must(db.Get(ctx, []byte("a")))), "1")

	unconnected := open(t, profile)
	quoted := strings.Replace(head, "DEFAULT", `"DEFAULT"`, 1) + identity + ca
	for _, invalid := range []string{"", head, head + identity, "secret\n" + head, head + head + identity + ca, quoted} {
		write(invalid)
		err := errorOf(ferrite.Open(ferrite.Config{Endpoints: []string{profile}}))
		is(t, err, ferrite.ErrConfiguration)
		equal(t, strings.Contains(err.Error(), "secret"), false)
	}
	equal(t, string(must(unconnected.Get(ctx, []byte("a")))), "1")
}

func TestErrorsDoNotQuoteAKey(t *testing.T) {
	for _, text := range []string{"endpoints = a:1\n-----BEGIN PRIVATE KEY-----\nsecret", strings.Repeat("secret", 20)} {
		config := ferrite.Config{Endpoints: []string{text}}
		for _, err := range []error{errorOf(ferrite.Open(config)), errorOf(ferrite.LoadTLS(text, text, text))} {
			is(t, err, ferrite.ErrConfiguration)
			equal(t, strings.Contains(err.Error(), "secret"), false)
		}
	}
}

func TestInvalidEndpointsAreRejected(t *testing.T) {
	for _, endpoints := range [][]string{nil, {"db"}, {":1"}, {"http://db:1"}, {"db:1/kv"}, {"db:1", "a.profile"}} {
		is(t, errorOf(ferrite.Open(ferrite.Config{Endpoints: endpoints})), ferrite.ErrConfiguration)
	}
}

func TestFixtureLeavesARunningServerAndItsData(t *testing.T) {
	running := ferritetest.Start(t)
	t.Setenv("FERRITE_TEST_ENDPOINT", running.Endpoint)
	t.Setenv("FERRITE_BIN", filepath.Join(t.TempDir(), "missing"))
	for range 2 {
		t.Run("shared", func(t *testing.T) {
			server := ferritetest.Start(t)
			is(t, server.Open(t).Put(t.Context(), []byte(server.Prefix), nil), nil)
		})
	}
	equal(t, len(pairs(running.Open(t).Scan(t.Context(), ferrite.Range{}))), 2)
}
