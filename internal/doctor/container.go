package doctor

import (
	"strings"

	"kvd/internal/storage/vfs"
)

// Engine is the program that manages a container. It is empty on a host with systemd.
type Engine string

const kubectl Engine = "kubectl"

// DetectEngine returns the engine of the container in which this process runs.
func DetectEngine(getenv func(string) string) Engine {
	switch {
	case vfs.Exists("/bin/systemctl"):
		return ""
	case getenv("KUBERNETES_SERVICE_HOST") != "":
		return kubectl
	case vfs.Exists("/run/.containerenv"):
		return "podman"
	case vfs.Exists("/.dockerenv"):
		return "docker"
	}
	return ""
}

// Adapt replaces the commands in a remedy that assume a systemd service.
func (e Engine) Adapt(remedy string) string {
	if e == "" {
		return remedy
	}
	logs := string(e) + " logs CONTAINER"
	inspect := string(e) + " inspect CONTAINER"
	if e == kubectl {
		logs = "kubectl logs POD"
		inspect = "kubectl describe pod POD"
	}
	return strings.NewReplacer(
		"systemctl status kvd and journalctl -u kvd", logs, "systemctl status kvd", logs,
		"journalctl -u kvd -p warning", logs, "journalctl -u kvd", logs,
		"systemctl show kvd -p CPUQuotaPerSecUSec", inspect,
		"kvd config check --unit", "kvd config check", "set backup in kvd.toml", "set KVD_BACKUP", "sudo kvctl", "kvctl",
	).Replace(remedy)
}
