package main

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/cmd/internal/cli"
	"kvd/internal/atomicfile"
	"kvd/internal/authority"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/listen"
)

// clusterHost is this host while it is set up as a member.
type clusterHost struct {
	dataDirectory
	tool    *tool
	options *clusterOptions
	config  *config.Config
	plain   bool             // programs of this host go on without TLS
	lines   []string         // that the configuration lacks
	moves   []config.Setting // that take the place of what it says, as the host has another address
	// outdated says that a member that runs does so with other addresses or certificates than the configuration has.
	outdated bool
	// adoption is what is done instead to a member that is in a cluster already; nil: this host's is not.
	adoption *adoption
}

// setUp checks what was given, all of it at once, and runs one of the commands.
func (t *tool) setUp(o *clusterOptions, plan func(*clusterHost) []error, run func(*clusterHost) error) error {
	h := &clusterHost{tool: t, options: o}
	defer h.close()
	err := h.lookAround()
	if h.config != nil {
		o.recall(h.config)
	}
	faults := append(o.faults, o.complete()...)
	if fault := findAddress(t, o, err == nil && len(faults) == 0); fault != nil {
		faults = append(faults, fault)
	}
	if err == nil {
		err = errors.Join(plan(h)...)
	}
	if err = errors.Join(append(faults, err)...); err != nil {
		return cli.Fail(config.ExitStatus, err)
	}
	if err := run(h); err != nil {
		return cli.Fail(cli.ExitError, wantRoot(err))
	}
	return nil
}

// lookAround reads the configuration and the data directory, and changes nothing.
func (h *clusterHost) lookAround() (err error) {
	text, unreadable := readConfigFile(h.options.configFile)
	if errors.Is(unreadable, fs.ErrPermission) {
		return wantRoot(unreadable)
	}
	if h.config, err = loadConfig(h.options.configFile, text, unreadable); err != nil {
		return err
	}
	return wantRoot(h.open(h.place()))
}

// wantRoot adds the remedy to an error that root would not have had.
func wantRoot(err error) error {
	if errors.Is(err, fs.ErrPermission) && os.Geteuid() != 0 {
		return fmt.Errorf("%w: run the command as root (sudo)", err)
	}
	return err
}

func (h *clusterHost) place() bootstrap.Options {
	return bootstrap.Options{DataDir: h.config.Member.DataDir, WALDir: h.config.Member.WALDir}
}

// say tells the administrator what is done.
func (h *clusterHost) say(format string, args ...any) { fmt.Fprintf(h.tool.out, format+"\n", args...) }

func (h *clusterHost) url(port uint16) string {
	return "https://" + net.JoinHostPort(h.options.address, fmt.Sprint(port))
}

func (h *clusterHost) peerURL() string { return h.url(h.options.peerPort) }

// configured reports whether one of the commands has set this host up before.
func (h *clusterHost) configured() bool {
	if own := h.options.own; own != nil {
		return h.config.PeerTLS.CertFile == own.certFile
	}
	return h.config.PeerTLS.CertFile == h.tlsFile(authority.PeerFile)
}

// settings are those of a member of the cluster, beside more.
func (h *clusterHost) settings(more ...config.Setting) []config.Setting {
	file := h.tlsFile
	client, peer, key, clients, members := file(authority.ClientFile), file(authority.PeerFile), file(authority.KeyFile), file(authority.ClientsCAFile), file(authority.MembersCAFile)
	if own := h.options.own; own != nil {
		client, peer, key, clients, members = own.certFile, own.certFile, own.keyFile, own.caFile, own.caFile
		more = append(more, config.Setting{Name: "peer-cert-allowed-hostname", Value: own.hostname})
	}
	listen := h.url(h.options.clientPort)
	if h.plain {
		listen += "," + h.plainURL()
	}
	if given := config.URLStrings(h.config.Listen.Client); h.config.Given("listen-client-urls") && slices.Contains(given, listen) {
		listen = strings.Join(given, ",") // it may listen elsewhere, too
	}
	return append([]config.Setting{
		{Name: "name", Value: h.options.name},
		{Name: "listen-peer-urls", Value: h.peerURL()},
		{Name: "initial-advertise-peer-urls", Value: h.peerURL()},
		{Name: "listen-client-urls", Value: listen},
		{Name: "advertise-client-urls", Value: h.url(h.options.clientPort)},
		{Name: "cert-file", Value: client},
		{Name: "key-file", Value: key},
		{Name: "trusted-ca-file", Value: clients},
		{Name: "client-cert-auth", Value: "true"},
		{Name: "peer-cert-file", Value: peer},
		{Name: "peer-key-file", Value: key},
		{Name: "peer-trusted-ca-file", Value: members},
		{Name: "peer-client-cert-auth", Value: "true"},
	}, more...)
}

// planSettings finds out what the configuration lacks of some settings. What it says otherwise is a fault.
func (h *clusterHost) planSettings(plan []config.Setting) (faults []error) {
	h.lines, faults = h.config.Amend(plan)
	if h.options.own != nil {
		uid, gid := -1, -1 // who owns the data directory is not known before it is there
		if h.files.Owner != nil {
			uid, gid = h.files.Owner.UID, h.files.Owner.GID
		}
		faults = append(faults, h.options.own.check(h.options.address, uid, gid)...)
	}
	return faults
}

// planMove finds out what changes for a member whose host has another address than its configuration says.
func (h *clusterHost) planMove() (moved bool, faults []error) {
	was := configuredAddress(h.config)
	if !h.configured() || was == "" || net.ParseIP(h.options.address) == nil || net.ParseIP(was).Equal(net.ParseIP(h.options.address)) {
		return false, nil
	}
	h.moves, faults = h.config.Change(moveSettings(h.config, was, h.options.address))
	if h.options.own != nil {
		faults = append(faults, h.planSettings(nil)...)
	}
	return true, faults
}

// checkAddress refuses an address at which the service could not listen.
func (o *clusterOptions) checkAddress() []error {
	if o.noStart || net.ParseIP(o.address) == nil || !lacksAddress(o.address) {
		return nil
	}
	return []error{fmt.Errorf("--address: %s is not this host's: %s", o.address, listen.DescribeHost())}
}

// showChanges shows what is about to be written into the configuration.
func (h *clusterHost) showChanges() {
	if len(h.moves) > 0 {
		h.say("The address of this host was %s, and is %s.", configuredAddress(h.config), h.options.address)
		h.showReplacing(h.moves)
	}
	if len(h.lines) == 0 {
		return
	}
	if h.options.chosen {
		h.say("Of this host's addresses the route has chosen %s; --address names another.", h.options.address)
	}
	h.say("These lines are added to %s:\n\n  %s\n", h.options.configFile, strings.Join(h.lines, "\n  "))
}

func (h *clusterHost) showReplacing(changes []config.Setting) {
	h.say("These lines come into %s, in place of what it says of the same settings:\n\n  %s\n",
		h.options.configFile, strings.Join(config.Lines(changes), "\n  "))
}

// changes reports whether the configuration is to be changed.
func (h *clusterHost) changes() bool { return len(h.lines)+len(h.moves) > 0 }

// configure writes the planned lines under a comment, or the planned move.
func (h *clusterHost) configure(comment string) error {
	h.outdated = len(h.moves) > 0 || !h.configured()
	switch {
	case len(h.moves) > 0:
		return h.rewrite(func(before []byte) []byte { return config.Rewrite(before, replacedComment, h.moves) })
	case len(h.lines) > 0:
		return h.rewrite(func(before []byte) []byte { return config.Append(before, comment, h.lines) })
	}
	return nil
}

// rewrite changes the configuration, if it is still valid then.
func (h *clusterHost) rewrite(edit func(before []byte) []byte) error {
	c, err := rewriteConfig(h.options.configFile, edit)
	if err == nil {
		h.config = c
	}
	return err
}

// start enables and starts the service, and returns when the member serves; after limit, with errStarting.
func (h *clusterHost) start(ctx context.Context, limit time.Duration) error {
	if h.options.noStart {
		return nil
	}
	h.say("Starting the service.")
	s := h.options.service()
	if err := systemctl(ctx, "enable", s.unit); err != nil {
		return err
	}
	verb := "start"
	if h.runs() && (h.outdated || !h.serves()) {
		verb = "restart"
	}
	if err := s.await(ctx, limit, verb); err != nil {
		return err
	}
	return h.files.FindOwner() // systemd gives the service a data directory that is root's
}

// ownKey returns the host's own key, which is made if there is none.
func (h *clusterHost) ownKey() (key crypto.Signer, made bool, err error) {
	if h.options.own != nil {
		return h.options.own.key, false, nil
	}
	path := filepath.Join(authority.TLSDirectory, authority.KeyFile)
	text, err := h.read(path)
	if err != nil {
		return nil, false, err
	}
	if text != nil {
		if key, err = authority.ParseKey(text); err != nil {
			err = fmt.Errorf("this host's key, %s: %w; put it back from a copy, or remove it if the host has never been a member", h.tlsFile(authority.KeyFile), err)
		}
		return key, false, err
	}
	if key, text, err = authority.NewKey(); err != nil {
		return nil, false, err
	}
	if err := h.files.Write(path, text); err != nil {
		return nil, false, err
	}
	return key, true, atomicfile.SyncDir(h.path) // the cluster is about to know the host by it
}
