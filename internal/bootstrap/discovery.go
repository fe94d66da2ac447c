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

	"kvd/internal/base/clock"
	"kvd/internal/state/member"
)

// Discovery configures the discovery service, an etcd cluster through which the members of a new
// cluster find each other. Each member registers under a token and waits until the configured
// number have registered.
type Discovery struct {
	Endpoints        []string // empty disables discovery
	Token            string
	DialTimeout      time.Duration
	RequestTimeout   time.Duration // per request; the wait for other members is unlimited
	KeepAliveTime    time.Duration
	KeepAliveTimeout time.Duration

	InsecureTransport  bool // no TLS, unless one of the files is set
	InsecureSkipVerify bool
	CertFile           string
	KeyFile            string
	CAFile             string

	User     string // may be name:password
	Password string
}

// FullError means that the discovered cluster already has all its members.
type FullError struct {
	PeerURLs []string // the initial members' URLs, if they could be parsed
}

func (*FullError) Error() string { return "discovery: cluster is full" }

// newFullError returns a FullError that lists the members that registered before the cluster was full.
func newFullError(size int, found []entry) *FullError {
	seeds, _ := seedsOf(found[:min(size, len(found))]) // the cluster is full even if parsing fails
	return &FullError{PeerURLsOf(seeds)}
}

// PeerURLsOf returns the peer URLs of all seeds.
func PeerURLsOf(seeds []Seed) (urls []string) {
	for _, s := range seeds {
		urls = append(urls, s.PeerURLs...)
	}
	return urls
}

// Other discovery errors. Those that etcd also has use etcd's text.
var (
	errSizeMissing   = errors.New("discovery: size key not found")
	errSizeBad       = errors.New("discovery: size key is bad")
	errDuplicateName = errors.New("discovery: found duplicate name")
	errBadURL        = errors.New("discovery: invalid peer URL")
	errBadToken      = errors.New("discovery: the token refers to a path outside the registry")
	errBadName       = errors.New("discovery: the name of a member may not be empty, have a comma or an equals sign, " +
		"or begin or end with a space")
)

const (
	registryRoot = "/_etcd/registry"
	// rereadInterval is how often the registry is read even if the watch reports no change, because
	// a watch can fail silently.
	rereadInterval = 30 * time.Second
	// The delay between retries doubles from minBackoff to maxBackoff.
	minBackoff, maxBackoff = 2 * time.Second, 256 * time.Second
)

// registry is the key-value store in which members register.
type registry interface {
	value(ctx context.Context, key string) (value string, ok bool, err error)
	// list returns the entries whose keys begin with prefix, and the revision at which they were
	// read.
	list(ctx context.Context, prefix string) ([]entry, int64, error)
	put(ctx context.Context, key, value string) error
	remove(ctx context.Context, key string) error
	// changed blocks until a key under prefix changes after the given revision. After an error, it
	// is unknown whether anything changed.
	changed(ctx context.Context, prefix string, after int64) error
}

// entry is a key-value pair in the registry.
type entry struct {
	key, value string
	created    int64 // create revision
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
	r := newRegistration(c.o.Discovery.Token, id, self, log, c.o.Progress)
	client, err := c.o.Discovery.connect(ctx, r)
	if err != nil {
		return nil, failed(err)
	}
	defer client.close()
	r.registry = client
	seeds, err := r.join(ctx)
	if err != nil {
		log.Error("discovery failed to join cluster", "error", err)
		return nil, failed(err)
	}
	log.Info("discovery joined cluster successfully", "cluster", pairs(seeds...))
	if err := checkDistinct("discovery cluster", seeds); err != nil {
		return nil, err
	}
	ident, err := c.initialIdentity(seeds, c.o.Discovery.Token)
	if err != nil {
		return nil, err
	}
	return ident, c.o.peerQuery().checkNeverRan(ctx, seeds, ident) // a registration outlives the member's data
}

// registration is one member's registration at the discovery service.
type registration struct {
	prefix   string // the token's key prefix
	key      string // this member's key
	self     Seed
	registry registry
	log      *slog.Logger
	progress func(string)
}

func newRegistration(token string, id member.ID, self Seed, log *slog.Logger, progress func(string)) *registration {
	home := path.Join(registryRoot, token)
	return &registration{prefix: home, key: path.Join(home, "members", id.String()), self: self, log: log, progress: progress}
}

// connect connects to the discovery service. It retries a failed login unless the credentials are
// rejected.
func (d Discovery) connect(ctx context.Context, r *registration) (client *discoveryClient, err error) {
	secure, err := d.secure()
	if err != nil {
		return nil, err
	}
	if d.User == "" {
		return d.dial(ctx, secure)
	}
	err = r.retry(ctx, "log in", func() (err error) {
		client, err = d.dial(ctx, secure)
		return err
	}, rpctypes.ErrAuthFailed)
	return client, err
}

func (r *registration) membersPrefix() string { return path.Join(r.prefix, "members") }

// join registers this member, waits until enough members have registered, and returns the initial
// members.
func (r *registration) join(ctx context.Context) ([]Seed, error) {
	if !strings.HasPrefix(r.prefix, registryRoot+"/") {
		return nil, errBadToken
	}
	if name := r.self.Name; name == "" || strings.ContainsAny(name, ",=") || strings.TrimSpace(name) != name {
		return nil, errBadName // the other members could not parse the entry
	}
	registered := false // whether this process created the entry
	for {
		size, found, revision, err := r.readRegistry(ctx)
		if err != nil {
			return nil, err
		}
		at := slices.IndexFunc(found, func(e entry) bool { return e.key == r.key })
		if at >= size || at < 0 && len(found) >= size {
			if registered && at >= 0 {
				r.unregister(ctx)
			}
			return nil, newFullError(size, found)
		}
		if at < 0 || !registered && found[at].value != pairs(r.self) {
			if err := r.register(ctx); err != nil {
				return nil, err
			}
			registered = registered || at < 0
			continue
		}
		if len(found) >= size {
			r.log.Info("found all needed peers from discovery service", "clusterSize", size, "found-peers", len(found))
			return seedsOf(found[:size])
		}
		r.log.Info("waiting for peers from discovery service", "clusterSize", size, "found-peers", len(found))
		r.progress(fmt.Sprintf("waiting for %d of %d members in discovery", size-len(found), size))
		if err := r.await(ctx, revision); err != nil {
			return nil, err
		}
	}
}

// await waits up to rereadInterval for a change after revision. The caller reads the registry
// again, no matter how the watch has ended.
func (r *registration) await(ctx context.Context, revision int64) error {
	limited, cancel := context.WithTimeout(ctx, rereadInterval)
	defer cancel()
	if err := r.registry.changed(limited, r.membersPrefix(), revision); err == nil {
		return nil
	}
	_ = clock.Sleep(limited, resolvePause) // avoid a busy loop if the watch keeps failing
	return ctx.Err()
}

// readRegistry returns the cluster size and the registered members in order of registration. It
// retries transient errors.
func (r *registration) readRegistry(ctx context.Context) (size int, found []entry, revision int64, err error) {
	err = r.retry(ctx, "cluster status check", func() (err error) {
		size, found, revision, err = r.readRegistryOnce(ctx)
		return err
	}, errSizeMissing, errSizeBad)
	return size, found, revision, err
}

func (r *registration) readRegistryOnce(ctx context.Context) (size int, found []entry, revision int64, err error) {
	sizeKey := path.Join(r.prefix, "_config/size")
	text, ok, err := r.registry.value(ctx, sizeKey)
	switch {
	case err != nil:
		return 0, nil, 0, err
	case !ok:
		return 0, nil, 0, fmt.Errorf("%w: create the key %s", errSizeMissing, sizeKey)
	}
	if size, err = strconv.Atoi(text); err != nil || size <= 0 {
		return 0, nil, 0, fmt.Errorf("%w: %s is %q", errSizeBad, sizeKey, text)
	}
	rows, revision, err := r.registry.list(ctx, r.membersPrefix())
	if err != nil {
		return 0, nil, 0, err
	}
	for _, e := range rows {
		e.key, e.value = strings.TrimSpace(e.key), strings.TrimSpace(e.value)
		if !strings.Contains(e.value, "=") {
			r.log.Warn("invalid peer info returned from discovery service", "memberKey", e.key, "memberInfo", e.value)
			continue
		}
		r.log.Info("found peer from discovery service", "memberKey", e.key, "memberInfo", e.value)
		found = append(found, e)
	}
	slices.SortStableFunc(found, func(a, b entry) int { return cmp.Compare(a.created, b.created) })
	return size, found, revision, nil
}

// register writes this member's entry. A member that was already registered keeps its position.
func (r *registration) register(ctx context.Context) error {
	if err := r.retry(ctx, "register member itself", func() error { return r.registry.put(ctx, r.key, pairs(r.self)) }); err != nil {
		return err
	}
	r.log.Info("register member itself successfully", "memberKey", r.key, "memberInfo", pairs(r.self))
	return nil
}

// unregister removes the entry of a member that registered too late. A failure is harmless.
func (r *registration) unregister(ctx context.Context) {
	if err := r.registry.remove(ctx, r.key); err != nil {
		r.log.Warn("failed to unregister this member from the full cluster", "memberKey", r.key, "error", err)
	}
}

// retry repeats a step until it succeeds, it fails with one of the final errors, or ctx is
// canceled.
func (r *registration) retry(ctx context.Context, step string, try func() error, final ...error) error {
	var err error
	canceled := clock.Backoff{Delay: minBackoff, MaxDelay: maxBackoff}.Retry(ctx, func(delay time.Duration) (bool, error) {
		err = try()
		if err == nil || slices.ContainsFunc(final, func(f error) bool { return errors.Is(err, f) }) {
			return false, nil
		}
		r.log.Warn("retry connecting to discovery service", "reason", step, "backoff", delay, "error", err)
		r.progress(fmt.Sprintf("waiting for the discovery service: %s (%v)", step, err))
		return true, nil
	})
	if canceled != nil {
		return fmt.Errorf("%s: %w (%w)", step, err, canceled)
	}
	return err
}

// seedsOf parses registry entries, which use the syntax of initial-cluster.
func seedsOf(rows []entry) ([]Seed, error) {
	var seeds []Seed
	names := map[string]string{} // maps a name to its entry's key
	for _, e := range rows {
		for pair := range strings.SplitSeq(e.value, ",") {
			if pair == "" {
				continue
			}
			name, peerURL, _ := strings.Cut(pair, "=")
			if _, err := ParseURL(peerURL); err != nil {
				return nil, fmt.Errorf("%w: %s: %w", errBadURL, e.value, err)
			}
			if other, taken := names[name]; taken && other != e.key {
				return nil, fmt.Errorf("%w: %q is used by both %s and %s; rename one of the members, "+
					"and delete its key in the discovery service",
					errDuplicateName, name, other, e.key)
			}
			names[name] = e.key
			seeds = append(seeds, Seed{name, []string{peerURL}})
		}
	}
	return merge(seeds), nil
}

// ParseURL parses a member URL by etcd's rules.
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

// Observe waits until all members have registered with the discovery service and returns their peer
// URLs. It does not register the caller.
func (d Discovery) Observe(ctx context.Context, log *slog.Logger, progress func(string)) ([]string, error) {
	log = log.With("discovery-token", d.Token, "discovery-endpoints", strings.Join(d.Endpoints, ","))
	r := newRegistration(d.Token, 0, Seed{}, log, progress)
	client, err := d.connect(ctx, r)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	defer client.close()
	r.registry = client
	seeds, err := r.observe(ctx)
	if err != nil {
		return nil, fmt.Errorf("look up the cluster in discovery: %w", err)
	}
	return PeerURLsOf(seeds), nil
}

// observe waits until enough members have registered and returns the initial members.
func (r *registration) observe(ctx context.Context) ([]Seed, error) {
	if !strings.HasPrefix(r.prefix, registryRoot+"/") {
		return nil, errBadToken
	}
	for {
		size, found, revision, err := r.readRegistry(ctx)
		if err != nil {
			return nil, err
		}
		if len(found) >= size {
			return seedsOf(found[:size])
		}
		r.progress(fmt.Sprintf("waiting for %d of %d members in discovery", size-len(found), size))
		if err := r.await(ctx, revision); err != nil {
			return nil, err
		}
	}
}
