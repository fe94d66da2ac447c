package remedy

import (
	"os"
	"slices"
	"strings"

	"kvd/internal/base/shell"
)

// Shell is where the reader will type a command. The zero value is a member's host with systemd.
type Shell struct {
	Supervisor Supervisor
	// These words make kvctl reach the same cluster, as the same user, as the running command. They are quoted for
	// the shell, and contain no password or token.
	Variables       []string // select the cluster, and may have been set for that command only
	ClusterFlags    []string
	CredentialFlags []string
	ContextFlags    []string // the credentials that a context among ClusterFlags supplies
}

// Supervisor is the program that runs a member.
type Supervisor string

// The supervisors.
const (
	Systemd Supervisor = ""
	Docker  Supervisor = "docker"
	Podman  Supervisor = "podman"
	Kubectl Supervisor = "kubectl"
)

// DetectSupervisor returns the supervisor of a member that runs where this process does.
func DetectSupervisor(getenv func(string) string) Supervisor {
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return err == nil
	}
	switch {
	case exists("/bin/systemctl"):
		return Systemd
	case getenv("KUBERNETES_SERVICE_HOST") != "":
		return Kubectl
	case exists("/run/.containerenv"):
		return Podman
	case exists("/.dockerenv"):
		return Docker
	}
	return Systemd
}

// kind says how a Part depends on the Shell. The kinds before command are prose.
type kind int

const (
	option kind = iota + 1
	command
	kvctl
	sudo
	configCheck
	logs
	state
	limits
)

// Command is a command that is the same in every shell. That includes kvctl for another host's own member.
func Command(line string) Part { return Part{kind: command, text: line} }

// Kvctl is a kvctl command for the cluster that the reader's shell connects to.
func Kvctl(args string) Part { return Part{kind: kvctl, text: args} }

// KvctlAt is like Kvctl, for one endpoint of that cluster.
func KvctlAt(endpoint, args string) Part { return Part{kind: kvctl, text: args, endpoint: endpoint} }

// Sudo is a command that must run as root on a member's host, or as the member's user in its container.
func Sudo(line string) Part { return Part{kind: sudo, text: line} }

// Option names a member's option, and where it is set.
func Option(name string) Part { return Part{kind: option, text: name} }

// ConfigCheck checks the configuration with which a member would start.
func ConfigCheck() Part { return Part{kind: configCheck, text: "kvd config check"} }

// Logs shows a member's logs.
func Logs() Part { return Part{kind: logs, text: "journalctl -u kvd"} }

// Warnings is like Logs, but shows only warnings and errors if it can.
func Warnings() Part { return Part{kind: logs, text: "journalctl -u kvd -p warning"} }

// Progress shows what a running member is doing.
func Progress() Part { return Part{kind: logs, text: "systemctl status kvd"} }

// State shows whether a member is running.
func State() Part { return Part{kind: state, text: "systemctl status kvd"} }

// CPUQuota shows how much CPU time a member may use.
func CPUQuota() Part { return Part{kind: limits, text: "systemctl show kvd -p CPUQuotaPerSecUSec"} }

func (sh Shell) render(p Part) string {
	choose := func(onHost, inContainer, inPod string) string {
		switch sh.Supervisor {
		case Systemd:
			return onHost
		case Kubectl:
			return inPod
		default:
			return inContainer
		}
	}
	engine := string(sh.Supervisor)
	switch p.kind {
	case kvctl:
		if p.endpoint != "" {
			args := []string{p.text, "--endpoints=" + shell.Quote(p.endpoint)}
			return strings.Join(slices.Concat(sh.unsetVariables(), []string{"kvctl"}, sh.ContextFlags, sh.CredentialFlags, args), " ")
		}
		return strings.Join(slices.Concat(sh.Variables, []string{"kvctl"}, sh.ClusterFlags, sh.CredentialFlags, []string{p.text}), " ")
	case option:
		variable := "KVD_" + strings.ToUpper(strings.ReplaceAll(p.text, "-", "_"))
		return choose(p.text+" in kvd.toml", variable, variable)
	case sudo:
		return choose("sudo "+p.text, p.text, p.text)
	case configCheck:
		return choose(p.text+" --unit", p.text, p.text)
	case logs:
		return choose(p.text, engine+" logs CONTAINER", "kubectl logs POD")
	case state:
		return choose(p.text, engine+" ps -a", "kubectl get pods")
	case limits:
		return choose(p.text, engine+" inspect CONTAINER", "kubectl describe pod POD")
	default:
		return p.text
	}
}

// unsetVariables returns the words that run a command without Variables, which kvctl rejects beside --endpoints.
func (sh Shell) unsetVariables() []string {
	if len(sh.Variables) == 0 {
		return nil
	}
	words := []string{"env"}
	for _, assignment := range sh.Variables {
		name, _, _ := strings.Cut(assignment, "=")
		words = append(words, "-u", name)
	}
	return words
}
