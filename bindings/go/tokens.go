package ferrite

// Supplies commit tokens. A response can bring one for the next write, which then needs no round trip of its own for that.

import (
	"context"
	"encoding/hex"
	"slices"
	"strings"
	"sync"
	"time"

	"ferrite/internal/msgpack"
)

const (
	// A node accepts a token for a minute.
	spareTokenAgeMax = 50 * time.Second
	spareTokensMax   = 1024
)

// A tokenPool hands out each spare token at most once.
type tokenPool struct {
	mu sync.Mutex
	// spares has the newest last.
	spares []spareToken
	// hasWritten is false for a client that only reads.
	hasWritten bool
}

type spareToken struct {
	// template has "*" in place of the key.
	template string
	received time.Time
}

// token returns a new token for a write.
func (t *transport) token(ctx context.Context, mutations []wireMutation) (string, error) {
	key := tokenKey(mutations)
	if template := t.tokens.take(); template != "" {
		return strings.Replace(template, "*", hex.EncodeToString(key), 1), nil
	}
	fields := func(e *msgpack.Encoder) { e.Field("key").Binary(key) }
	response, err := t.exchange().post(ctx, halfOfRest(ctx), request{name: "token", fields: fields})
	return response.token, repeatable(err)
}

// tokenKey avoids the first counter, which is often the busiest key. A write across regions leaves an extra record on its token's.
func tokenKey(mutations []wireMutation) []byte {
	if i := slices.IndexFunc(mutations, func(mutation wireMutation) bool { return mutation.Amount == nil }); i >= 0 {
		return mutations[i].Key
	}
	return mutations[len(mutations)-1].Key
}

func (p *tokenPool) put(template string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.spares) == spareTokensMax {
		p.spares = p.spares[1:]
	}
	p.spares = append(p.spares, spareToken{template, time.Now()})
}

func (p *tokenPool) take() (template string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasWritten = true
	if last := len(p.spares) - 1; p.hasYoungerThan(spareTokenAgeMax) {
		template, p.spares = p.spares[last].template, p.spares[:last]
	}
	return template
}

// isLow reports whether the response to a read should bring a token, because a write that follows may find none.
func (p *tokenPool) isLow(inTxn bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return (inTxn || p.hasWritten) && !p.hasYoungerThan(spareTokenAgeMax/2)
}

func (p *tokenPool) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.spares = nil
}

func (p *tokenPool) hasYoungerThan(age time.Duration) bool {
	return len(p.spares) > 0 && time.Since(p.spares[len(p.spares)-1].received) < age
}
