package provision

import (
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"kvd/internal/base/shell"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/pki"
	"kvd/internal/pki/parentca"
)

// Options holds the flags of "kvd cluster create", "join" and "reset". Planning fills in the values
// that were not given.
type Options struct {
	ConfigFile string
	Environ    []string // the environment, without TokenVariable
	Address    string   // detected if empty
	Name       string   // the host name if empty
	ClientPort uint16
	PeerPort   uint16
	Yes        bool // never prompt
	Ask        bool // always ask for confirmation
	DryRun     bool // show the plan and change nothing
	NoStart    bool // the administrator starts and stops the member
	CACert     string
	CAKey      string
	parentCA   *parentca.CA // loaded from CACert; nil if the cluster's CA has no parent
	External   ExternalFiles
	external   *externalCertificate // loaded from External; nil if the cluster issues certificates
	// NewCA creates a new CA for a cluster that has lost its CA keys.
	NewCA     bool
	Retention string // auto-compaction retention; empty if not given

	AutoRejoin bool // for create
	RoleOptions

	// route uses the routing table to choose among the given addresses. It returns "" if the table
	// selects none of them.
	route         func(found []string) string
	chosenByRoute bool // the route function chose Address among several addresses
	// formerInterface is the network interface that had the address that the host has lost, if known.
	formerInterface daemon.Interface

	mode joinMode

	Wait time.Duration // how long to wait for promotion to voter
	// Given reports whether a flag was set on the command line.
	Given      func(flag string) bool
	FlagErrors []error // reported together with the errors from planning
}

// joinMode says whether a command joins a cluster, and how. The zero value means that it does not.
type joinMode int

const (
	modeJoin   joinMode = iota + 1 // sets data aside only if the cluster cannot use it
	modeRejoin                     // replaces a stopped member even if it shows no damage
)

// readCertificates loads the parent CA or the external certificate, if the flags name one.
func (o *Options) readCertificates() (err error) {
	switch {
	case o.External.Given() && o.CAKey != "":
		err = errors.New("--ca-key and --cert cannot be combined: with --ca-key the cluster issues certificates, " +
			"and with --cert each host provides its own")
	case o.External.Given():
		o.external, err = o.External.read(o.CACert)
	case o.parentCA != nil: // The key is read only once, because it may come from a pipe.
	case o.CACert != "":
		o.parentCA, err = parentca.Read(o.CACert, o.CAKey, time.Now())
	case o.CAKey != "":
		err = errors.New("--ca-key requires --ca-cert")
	}
	return err
}

// complete validates the options and fills in their defaults. findAddress handles the address.
func (o *Options) complete() (problems []error) {
	if o.Name == "" {
		name, err := os.Hostname()
		if err != nil {
			problems = append(problems, fmt.Errorf("--name is required: %w", err))
		}
		o.Name, _, _ = strings.Cut(name, ".")
	}
	if !pki.ValidName(o.Name) {
		problems = append(problems, fmt.Errorf("--name: %q is not a valid member name", o.Name))
	}
	if o.ClientPort == o.PeerPort || o.ClientPort == 0 || o.PeerPort == 0 {
		problems = append(problems, errors.New("--client-port and --peer-port must be two different ports, and not 0"))
	}
	if o.Spare && o.TieBreaker {
		problems = append(problems, errors.New("--spare and --tie-breaker cannot be combined"))
	}
	if o.Ask && o.Yes {
		problems = append(problems, errors.New("--ask and --yes cannot be combined"))
	}
	if err := errors.Join(checkRetention(o.Retention), o.readCertificates()); err != nil {
		problems = append(problems, err)
	}
	return problems
}

// defaultsFromConfig takes the name, ports and address from the configuration unless flags set
// them. It skips an address that the host no longer has, so that findAddress detects the new one.
func (o *Options) defaultsFromConfig(c *config.Config) {
	if o.Name == "" && c.Given("name") {
		o.Name = c.Member.Name
	}
	lost := lostAddress(c)
	if lost {
		o.formerInterface = daemon.MemberInterface(c)
	}
	for _, side := range []struct {
		option, flag string
		urls         []url.URL
		port         *uint16
	}{
		{"initial-advertise-peer-urls", "peer-port", c.Advertise.Peer, &o.PeerPort},
		{"advertise-client-urls", "client-port", c.Advertise.Client, &o.ClientPort},
	} {
		if !c.Given(side.option) || len(side.urls) != 1 {
			continue
		}
		if port, err := strconv.ParseUint(side.urls[0].Port(), 10, 16); err == nil && !o.Given(side.flag) {
			*side.port = uint16(port)
		}
		if host := side.urls[0].Hostname(); o.Address == "" && net.ParseIP(host) != nil && !lost {
			o.Address = host
		}
	}
}

func (o *Options) peerAddress() string {
	return net.JoinHostPort(o.Address, fmt.Sprint(o.PeerPort))
}

func (o *Options) peerURL() string { return "https://" + o.peerAddress() }

func (o *Options) clientURL() string {
	return "https://" + net.JoinHostPort(o.Address, fmt.Sprint(o.ClientPort))
}

// resetCommand returns the "kvd cluster reset" command line that matches these options.
func (o *Options) resetCommand() string {
	command := "kvd cluster reset"
	if o.ConfigFile != config.DefaultFile {
		command += " --config-file=" + shell.Quote(o.ConfigFile)
	}
	if o.NoStart {
		command += " --no-stop"
	}
	return command
}
