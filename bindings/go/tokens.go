package ferrite

// Supplies commit tokens. A response can bring one for the next write, which then needs no round trip of its own for that.

import (
	"context"
	"encoding/hex"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	nextTokenHeader = "Ferrite-Next-Token"
	// An older token would work too, but a store searches all the versions that its key has got since.
	spareTokenAgeMax = 250 * time.Millisecond
	spareTokensMax   = 1024
)

// A tokenPool hands out each spare token at most once.
type tokenPool struct {
	mu sync.Mutex
	// spares has the newest last.
	spares []spareToken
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
	var response struct{ Token string }
	err := t.post(ctx, halfOfRest(ctx), "token", map[string]blob{"key": key}, &response)
	return response.Token, repeatable(err)
}

// needsNextToken reports whether the response to request should bring a spare token.
func (t *transport) needsNextToken(request any) bool {
	switch request := request.(type) {
	case writeRequest:
		return request.Token != ""
	case readRequest:
		return request.inTxn && t.tokens.isLow()
	default:
		return false
	}
}

// tokenKey avoids the first counter, which is often the busiest key. A write across regions leaves an extra record on its token's.
func tokenKey(mutations []wireMutation) blob {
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
	if last := len(p.spares) - 1; p.hasYoungerThan(spareTokenAgeMax) {
		template, p.spares = p.spares[last].template, p.spares[:last]
	}
	return template
}

// isLow reports whether a write that follows a read may find no spare token.
func (p *tokenPool) isLow() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.hasYoungerThan(spareTokenAgeMax / 4)
}

func (p *tokenPool) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.spares = nil
}

func (p *tokenPool) hasYoungerThan(age time.Duration) bool {
	return len(p.spares) > 0 && time.Since(p.spares[len(p.spares)-1].received) < age
}
