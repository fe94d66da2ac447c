package peer

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
)

// parseURL parses and validates a peer URL.
func parseURL(text string) (*url.URL, error) {
	u, err := url.Parse(strings.TrimSpace(text))
	if err != nil {
		return nil, fmt.Errorf("peer URL: %w", err)
	}
	knownScheme := slices.Contains([]string{"http", "https", "unix", "unixs"}, u.Scheme)
	hasOtherParts := strings.Trim(u.Path, "/") != "" || u.RawQuery != "" || u.User != nil
	if !knownScheme || u.Host == "" || hasOtherParts {
		return nil, fmt.Errorf("peer URL %q: want http://host:port, https://host:port or unix://name:port", text)
	}
	return u, nil
}

// baseURL normalizes a URL so that a path can be appended to it.
func baseURL(u string) string { return strings.TrimRight(strings.TrimSpace(u), "/") }

// urlPicker holds a member's URLs and remembers which one to use. All requests to the
// member share it.
type urlPicker struct {
	mu   sync.Mutex
	urls []string // sorted, never empty, and without trailing slashes
	at   int
	hint string // if not empty, it is used instead of urls
}

// newURLPicker returns a picker for the valid URLs, or nil if there are none.
func newURLPicker(urls []string) *urlPicker {
	if urls = validURLs(urls); len(urls) == 0 {
		return nil
	}
	return &urlPicker{urls: urls}
}

func validURLs(urls []string) []string {
	var good []string
	for _, u := range urls {
		if _, err := parseURL(u); err == nil {
			good = append(good, baseURL(u))
		}
	}
	slices.Sort(good)
	return slices.Compact(good)
}

func (p *urlPicker) pick() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return cmp.Or(p.hint, p.urls[p.at])
}

// failed switches from u to the next URL, unless another request has already done so.
func (p *urlPicker) failed(u string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.urls[p.at] == u {
		p.at = (p.at + 1) % len(p.urls)
	}
}

// setHint sets or clears the hint, and reports whether that changed it.
func (p *urlPicker) setHint(u string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	changed := p.hint != u
	p.hint = u
	return changed
}

// replace replaces the URLs and clears the hint. It changes nothing and returns false if they are
// the same, or if none is valid.
func (p *urlPicker) replace(urls []string) bool {
	urls = validURLs(urls)
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(urls) == 0 || slices.Equal(urls, p.urls) {
		return false
	}
	p.urls = urls
	p.at = 0
	p.hint = ""
	return true
}

// all returns the URLs in use. The caller must not change them.
func (p *urlPicker) all() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hint != "" {
		return []string{p.hint}
	}
	return p.urls
}
