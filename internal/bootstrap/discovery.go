package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/clock"
	"kvd/internal/member"
)

// Discovery is an etcd cluster at which the members of a new one find each
// other: each registers below a token until as many have as the operator wants.
type Discovery struct {
	Endpoints        []string // none: no discovery
	Token            string
	DialTimeout      time.Duration
	RequestTimeout   time.Duration // of each request; waiting for the others has none
	KeepAliveTime    time.Duration
	KeepAliveTimeout time.Duration

	InsecureTransport  bool // no TLS, unless one of the files is given
	InsecureSkipVerify bool
	CertFile           string
	KeyFile            string
	CAFile             string

	User     string // may be name:password
	Password string
}

// FullError says that the cluster to discover has all its members.
type FullError struct {
	PeerURLs []string // of its founders, as far as they can be read
}

func (*FullError) Error() string { return "discovery: cluster is full" }

// fullOf returns the members of the cluster: the first so many of those registered.
func fullOf(size int, found []entry) *FullError {
	seeds, _ := seedsOf(found[:min(size, len(found))]) // without them it is known to be full all the same
	return &FullError{peerURLsOf(seeds)}
}

func peerURLsOf(seeds []Seed) (urls []string) {
	for _, s := range seeds {
		urls = append(urls, s.PeerURLs...)
	}
	return urls
}

// What else discovery fails for, in etcd's words.
var (
	errSizeMissing   = errors.New("discovery: size key not found")
	errSizeBad       = errors.New("discovery: size key is bad")
	errDuplicateName = errors.New("discovery: found duplicate name")
	errBadURL        = errors.New("discovery: invalid peer URL")
	errBadToken      = errors.New("discovery: the token leads out of the registry")
	errBadName       = errors.New("discovery: the name of a member may not be empty, have a comma or an equals sign, or begin or end with a space")
)

const (
	registryRoot = "/_etcd/registry"
	// rereadInterval is how long an unchanged registry is trusted: a watch may be dead
	// without saying so.
	rereadInterval = 30 * time.Second
	// The pause between two tries doubles from minBackoff to maxBackoff.
	minBackoff, maxBackoff = 2 * time.Second, 256 * time.Second
)

// registry is where members register: a few rows of an etcd.
type registry interface {
	value(ctx context.Context, key string) (value string, ok bool, err error)
	// list returns the rows whose keys begin with prefix, and the revision it
	// is the state of.
	list(ctx context.Context, prefix string) ([]entry, int64, error)
	put(ctx context.Context, key, value string) error
	remove(ctx context.Context, key string) error
	// changed returns when something below prefix has changed after a revision.
	// An error says that this is unknown.
	changed(ctx context.Context, prefix string, after int64) error
}

// entry is a row of the registry.
type entry struct {
	key, value string
	created    int64 // revision
}

// discover registers this member and waits for the others.
func (c candidate) discover(ctx context.Context) (*identity, error) {
	self := Seed{c.o.Name, sorted(c.o.Advertised)}
	id := member.NewID(self.PeerURLs, c.o.Discovery.Token)
	c.o.Logger.Info("Bootstrapping cluster using v3 discovery.")
	failed := func(err error) error {
		var full *FullError
		if errors.As(err, &full) || errors.Is(err, errDuplicateName) || errors.Is(err, errBadToken) || errors.Is(err, errBadName) {
			return fmt.Errorf("%w: failed to join discovery cluster (%w)", ErrCluster, err)
		}
		return fmt.Errorf("failed to join discovery cluster (%w)", err)
	}
	log := c.o.Logger.With("discovery-token", c.o.Discovery.Token, "discovery-endpoints", strings.Join(c.o.Discovery.Endpoints, ","))
	m := newRegistration(c.o.Discovery.Token, id, self, log, c.o.Progress)
	client, err := c.o.Discovery.connect(ctx, m)
	if err != nil {
		return nil, failed(err)
	}
	defer client.close()
	m.registry = client
	seeds, err := m.join(ctx)
	if err != nil {
		log.Error("discovery failed to join cluster", "error", err)
		return nil, failed(err)
	}
	log.Info("discovery joined cluster successfully", "cluster", pairs(seeds...))
	if err := distinct("discovery cluster", seeds); err != nil {
		return nil, err
	}
	as, err := c.asFounder(seeds, c.o.Discovery.Token)
	if err != nil {
		return nil, err
	}
	return as, c.o.survey().checkNeverRan(ctx, seeds, as) // its row stays when its data is lost
}

// registration is one member's registration at the discovery service.
type registration struct {
	home     string // above the rows of the token
	key      string // of this member's row
	self     Seed
	registry registry
	log      *slog.Logger
	progress func(string)
}

func newRegistration(token string, id member.ID, self Seed, log *slog.Logger, progress func(string)) *registration {
	home := path.Join(registryRoot, token)
	return &registration{home: home, key: path.Join(home, "members", id.String()), self: self, log: log, progress: progress}
}

// connect dials. A login is retried, unless the service does not know the user.
func (d Discovery) connect(ctx context.Context, m *registration) (client *discoveryClient, err error) {
	secure, err := d.secure()
	if err != nil {
		return nil, err
	}
	if d.User == "" {
		return d.dial(ctx, secure)
	}
	err = m.retry(ctx, "log in", func() (err error) {
		client, err = d.dial(ctx, secure)
		return err
	}, rpctypes.ErrAuthFailed)
	return client, err
}

func (m *registration) members() string { return path.Join(m.home, "members") }

// join registers, waits until enough have, and returns the founders.
func (m *registration) join(ctx context.Context) ([]Seed, error) {
	if !strings.HasPrefix(m.home, registryRoot+"/") {
		return nil, errBadToken
	}
	if name := m.self.Name; name == "" || strings.ContainsAny(name, ",=") || strings.TrimSpace(name) != name {
		return nil, errBadName // the other members would fail to parse the row
	}
	registered := false // by this process, where there was nothing before
	for {
		size, found, revision, err := m.readRegistry(ctx)
		if err != nil {
			return nil, err
		}
		at := slices.IndexFunc(found, func(e entry) bool { return e.key == m.key })
		if at >= size || at < 0 && len(found) >= size {
			if registered && at >= 0 {
				m.unregister(ctx)
			}
			return nil, fullOf(size, found)
		}
		if at < 0 || !registered && found[at].value != pairs(m.self) {
			if err := m.register(ctx); err != nil {
				return nil, err
			}
			registered = registered || at < 0
			continue
		}
		if len(found) >= size {
			m.log.Info("found all needed peers from discovery service", "clusterSize", size, "found-peers", len(found))
			return seedsOf(found[:size])
		}
		m.log.Info("waiting for peers from discovery service", "clusterSize", size, "found-peers", len(found))
		m.progress(fmt.Sprintf("waiting for %d of %d members in discovery", size-len(found), size))
		if err := m.await(ctx, revision); err != nil {
			return nil, err
		}
	}
}

// await waits for a change behind a revision, but not for ever. Whatever the
// watch ends with, the registry is read anew: it says what is so.
func (m *registration) await(ctx context.Context, revision int64) error {
	limited, cancel := context.WithTimeout(ctx, rereadInterval)
	defer cancel()
	if err := m.registry.changed(limited, m.members(), revision); err == nil {
		return nil
	}
	_ = clock.Sleep(limited, resolvePause) // the watch failed; that must not become a busy loop
	return ctx.Err()
}

// readRegistry reads how many are wanted and who is there, in the order in which they
// came. It retries.
func (m *registration) readRegistry(ctx context.Context) (size int, found []entry, revision int64, err error) {
	err = m.retry(ctx, "cluster status check", func() (err error) {
		size, found, revision, err = m.readRegistryOnce(ctx)
		return err
	}, errSizeMissing, errSizeBad)
	return size, found, revision, err
}

func (m *registration) readRegistryOnce(ctx context.Context) (size int, found []entry, revision int64, err error) {
	sizeKey := path.Join(m.home, "_config/size")
	text, ok, err := m.registry.value(ctx, sizeKey)
	switch {
	case err != nil:
		return 0, nil, 0, err
	case !ok:
		return 0, nil, 0, fmt.Errorf("%w: the operator has to put it: %s", errSizeMissing, sizeKey)
	}
	if size, err = strconv.Atoi(text); err != nil || size <= 0 {
		return 0, nil, 0, fmt.Errorf("%w: %s is %q", errSizeBad, sizeKey, text)
	}
	rows, revision, err := m.registry.list(ctx, m.members())
	if err != nil {
		return 0, nil, 0, err
	}
	for _, e := range rows {
		e.key, e.value = strings.TrimSpace(e.key), strings.TrimSpace(e.value)
		if !strings.Contains(e.value, "=") {
			m.log.Warn("invalid peer info returned from discovery service", "memberKey", e.key, "memberInfo", e.value)
			continue
		}
		m.log.Info("found peer from discovery service", "memberKey", e.key, "memberInfo", e.value)
		found = append(found, e)
	}
	slices.SortStableFunc(found, func(a, b entry) int { return cmp.Compare(a.created, b.created) })
	return size, found, revision, nil
}

// register writes this member's row. A member that was registered before keeps its place.
func (m *registration) register(ctx context.Context) error {
	if err := m.retry(ctx, "register member itself", func() error { return m.registry.put(ctx, m.key, pairs(m.self)) }); err != nil {
		return err
	}
	m.log.Info("register member itself successfully", "memberKey", m.key, "memberInfo", pairs(m.self))
	return nil
}

// unregister removes the row of a member that came too late. It does no harm if
// it stays.
func (m *registration) unregister(ctx context.Context) {
	if err := m.registry.remove(ctx, m.key); err != nil {
		m.log.Warn("this member stays registered though the cluster is full", "memberKey", m.key, "error", err)
	}
}

// retry repeats a step until it succeeds, fails with one of the final errors, or ctx ends.
func (m *registration) retry(ctx context.Context, step string, try func() error, final ...error) error {
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		err := try()
		if err == nil || slices.ContainsFunc(final, func(f error) bool { return errors.Is(err, f) }) {
			return err
		}
		m.log.Warn("retry connecting to discovery service", "reason", step, "backoff", backoff, "error", err)
		m.progress(fmt.Sprintf("waiting for the discovery service: %s (%v)", step, err))
		if clock.Sleep(ctx, backoff) != nil {
			return fmt.Errorf("%s: %w (%w)", step, err, ctx.Err())
		}
	}
}

// seedsOf reads rows as the initial cluster is written.
func seedsOf(rows []entry) ([]Seed, error) {
	var seeds []Seed
	names := map[string]string{} // to the row's key
	for _, e := range rows {
		for pair := range strings.SplitSeq(e.value, ",") {
			if pair == "" {
				continue
			}
			name, place, _ := strings.Cut(pair, "=")
			if _, err := ParseURL(place); err != nil {
				return nil, fmt.Errorf("%w: %s: %w", errBadURL, e.value, err)
			}
			if other, taken := names[name]; taken && other != e.key {
				return nil, fmt.Errorf("%w: %q is that of %s and of %s; give one of them another name, and remove its row at the discovery service",
					errDuplicateName, name, other, e.key)
			}
			names[name] = e.key
			seeds = append(seeds, Seed{name, []string{place}})
		}
	}
	return merge(seeds), nil
}

// ParseURL reads the URL of a member by etcd's rules.
func ParseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	switch {
	case err != nil:
		return nil, err
	case u.Scheme == "unix" || u.Scheme == "unixs":
		return u, nil
	case u.Scheme != "http" && u.Scheme != "https":
		return nil, fmt.Errorf("URL scheme must be http, https, unix, or unixs: %s", text)
	}
	if _, _, err := net.SplitHostPort(u.Host); err != nil {
		return nil, fmt.Errorf(`URL address does not have the form "host:port": %s`, text)
	}
	if u.Path != "" {
		return nil, fmt.Errorf("URL must not contain a path: %s", text)
	}
	return u, nil
}
