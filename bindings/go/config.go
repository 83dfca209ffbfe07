package ferrite

// Checks the settings, and loads certificates and profiles.

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
)

const fileBytesMax = 1 << 20

// keyText matches PEM, and a long text in base64.
var keyText = regexp.MustCompile(`-----BEGIN|PRIVATE KEY-----|^[[:alnum:]][[:alnum:]+/=\r\n]{63,}$`)

// A profile is a text file with lines of "name = value", and then in PEM the client's certificate, its key and the trusted CAs.
type profile struct {
	settings map[string]string
	tls      *tls.Config
}

// LoadTLS reads the cluster's CA and the client's certificate and key from PEM files. New connections read the last two again,
// so a renewal needs no restart. If all three paths are empty, it returns nil, which disables TLS.
func LoadTLS(caPath, certPath, keyPath string) (*tls.Config, error) {
	if caPath == "" && certPath == "" && keyPath == "" {
		return nil, nil
	}
	if slices.ContainsFunc([]string{caPath, certPath, keyPath}, isKeyText) {
		return nil, newError(ErrConfiguration, "LoadTLS expected the path of a file, not its PEM text")
	}
	authorities, err := readText(caPath)
	if err != nil {
		return nil, newError(ErrConfiguration, "read the CA: %v", err)
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM([]byte(authorities)) {
		return nil, newError(ErrConfiguration, "the CA %s has no certificate in PEM", caPath)
	}
	if certPath == "" && keyPath == "" {
		return config, nil
	}
	identity, err := reloading(func(texts []string) (*tls.Certificate, error) {
		pair, err := tls.X509KeyPair([]byte(texts[0]), []byte(texts[1]))
		if err != nil {
			return nil, fmt.Errorf("%s and %s: %w", certPath, keyPath, err)
		}
		return &pair, nil
	}, certPath, keyPath)
	if err != nil {
		return nil, newError(ErrConfiguration, "read the certificate and its key: %v", err)
	}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return identity(), nil }
	return config, nil
}

// resolve fills in the settings of a profile, and checks the result. It returns the source of TLS settings, or nil without TLS.
func (c *Config) resolve() (tlsSource func() *tls.Config, err error) {
	endpoints := strings.Join(c.Endpoints, ",")
	if slices.ContainsFunc(c.Endpoints, isKeyText) {
		return nil, newError(ErrConfiguration, "an endpoint is the text of a profile or a key: pass the path of NAME.profile")
	}
	if len(c.Endpoints) == 1 && strings.HasSuffix(endpoints, ".profile") {
		current, err := reloading(func(texts []string) (*profile, error) { return parseProfile(texts[0]) }, endpoints)
		if err != nil {
			return nil, newError(ErrConfiguration, "read the profile %s: %v", endpoints, err)
		}
		settings := current().settings
		endpoints, c.Keyspace = cmp.Or(settings["entry-endpoints"], settings["endpoints"]), cmp.Or(c.Keyspace, settings["keyspace"])
		tlsSource = func() *tls.Config { return current().tls }
	}
	if config := c.TLS.Clone(); config != nil {
		tlsSource = func() *tls.Config { return config }
	}
	c.Endpoints = strings.Split(endpoints, ",")
	for i, endpoint := range c.Endpoints {
		c.Endpoints[i] = strings.TrimSpace(endpoint)
		host, port, _ := net.SplitHostPort(c.Endpoints[i])
		if _, err := strconv.ParseUint(port, 10, 16); err != nil || host == "" {
			return nil, newError(ErrConfiguration, "the endpoint %q is invalid: expected host:port, or one NAME.profile", endpoint)
		}
	}
	if c.Timeout < 0 {
		return nil, newError(ErrConfiguration, "the timeout %v is negative", c.Timeout)
	}
	return tlsSource, nil
}

// parseProfile never quotes a line in an error, because it could be part of the key.
func parseProfile(text string) (*profile, error) {
	settings := map[string]string{}
	for i, line := range strings.Split(text, "\n") {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "-----BEGIN") {
			break
		}
		if line == "" || line[0] == '#' {
			continue
		}
		name, value, isSetting := strings.Cut(line, "=")
		name = strings.TrimSpace(name)
		if _, isRepeated := settings[name]; isRepeated || !isSetting {
			return nil, fmt.Errorf("line %d: expected `name = value`, with each name at most once", i+1)
		}
		if slices.Contains([]string{"endpoints", "entry-endpoints", "keyspace"}, name) && strings.ContainsAny(value, `"'#`) {
			return nil, fmt.Errorf("line %d has quotes or a comment in its value; remove them", i+1)
		}
		settings[name] = strings.TrimSpace(value)
	}
	if settings["endpoints"] == "" {
		return nil, errors.New("the setting `endpoints` is missing")
	}
	identity, err := tls.X509KeyPair([]byte(text), []byte(text))
	if err != nil {
		return nil, err
	}
	if len(identity.Certificate) < 2 {
		return nil, errors.New("no CA follows the client's certificate")
	}
	authorities := x509.NewCertPool()
	for _, der := range identity.Certificate[1:] {
		authority, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, err
		}
		authorities.AddCert(authority)
	}
	identity.Certificate = identity.Certificate[:1]
	// Go would silently omit a certificate of the wrong CA from Certificates, instead of letting the server reject it.
	present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &identity, nil }
	return &profile{settings, &tls.Config{RootCAs: authorities, GetClientCertificate: present}}, nil
}

// reloading parses files, and returns a function that parses them again. That keeps the last valid result, because a renewal can
// be half written.
func reloading[T any](parse func(texts []string) (*T, error), paths ...string) (current func() *T, err error) {
	for i := range paths {
		if paths[i], err = filepath.Abs(paths[i]); err != nil {
			return nil, err
		}
	}
	var last atomic.Pointer[T]
	load := func() (err error) {
		texts := make([]string, len(paths))
		for i, path := range paths {
			if texts[i], err = readText(path); err != nil {
				return err
			}
		}
		parsed, err := parse(texts)
		if err == nil {
			last.Store(parsed)
		}
		return err
	}
	return func() *T {
		_ = load()
		return last.Load()
	}, load()
}

// isKeyText reports whether a path or an address is the content of a key file instead, which no error may quote.
func isKeyText(value string) bool {
	if !keyText.MatchString(value) {
		return false
	}
	_, err := os.Stat(value)
	return err != nil
}

func readText(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, fileBytesMax+1))
	if len(data) > fileBytesMax {
		return "", fmt.Errorf("%s is larger than 1 MiB", path)
	}
	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(strings.TrimPrefix(string(data), "\ufeff")), err
}
