package system

import (
	"strings"
	"testing"
)

var composeServices = []string{"kvd1", "kvd2", "kvd3"}

type composeHost struct{ engineHost }

// compose runs a script beside the Compose file.
func (h composeHost) compose(script string) string {
	h.t.Helper()
	return h.run(inExamples + h.forVersion(script))
}

// forVersion adapts a script to Compose 1, which is a separate program.
func (h composeHost) forVersion(script string) string {
	if h.os.name == debian12.name {
		return strings.ReplaceAll(script, "docker compose", "docker-compose")
	}
	return script
}

// inspectService returns a script that prints a template for the container of a service.
func inspectService(service, template string) string {
	return "docker inspect -f '" + template + "' $(docker ps -aq -f label=com.docker.compose.service=" + service + ")"
}

func (h composeHost) address(service string) string {
	h.t.Helper()
	return h.run(inspectService(service, "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"))
}

// awaitSecured waits until all members pass their health check, and checks that each rejects an anonymous read.
func (h composeHost) awaitSecured() {
	h.t.Helper()
	for _, service := range composeServices {
		h.waitFor(inspectService(service, "{{.State.Health.Status}}"), "healthy")
		endpoint := "$(" + inspectService(service, "{{.Config.Env}}") + ` | grep -oP 'ADVERTISE_CLIENT_URLS=\K[^] ]+')`
		h.expect("! docker exec $("+inspectService(service, "{{.Id}}")+") kvctl get greeting --endpoints="+endpoint, anonymousRejected)
	}
}

// loseVolume removes containers with a Compose command, starts them without kvd2's volume, and follows the guide's remedy.
func (h composeHost) loseVolume(remove string) {
	h.t.Helper()
	h.compose("docker compose " + remove + " && docker volume rm containers_kvd2 && docker compose up -d")
	h.waitFor(inExamples+"docker-compose logs kvd2", "kvd member rejoin")
	for _, service := range []string{"kvd1", "kvd3"} {
		h.waitFor(inspectService(service, "{{.State.Health.Status}}"), "healthy")
	}
	h.compose(h.guideBlock("kvd member rejoin"))
	h.awaitSecured()
	h.waitFor(inExamples+"curl -sS --cacert secrets/server/ca.crt https://127.0.0.1:22379/readyz?verbose", "non_learner ok")
}

func TestEngineDockerRunsTheComposeFile(t *testing.T) { withEachCompose(t, testComposeFile) }

func withEachCompose(t *testing.T, test func(composeHost)) {
	t.Run("Compose 1", func(t *testing.T) {
		test(composeHost{newEngineHost(t, debian12, "docker.io", "docker-compose", "make")})
	})
	t.Run("Compose 2", func(t *testing.T) {
		test(composeHost{newEngineHost(t, debian13, "docker.io", "docker-cli", "docker-compose", "make")})
	})
}

func testComposeFile(h composeHost) {
	h.logOnFailure(inExamples + "docker ps -a; docker-compose logs --tail=40")
	h.t.Log(h.compose("docker --version; docker compose version"))
	h.step("two commands start a cluster that rejects an anonymous read", func() {
		h.compose("cd /srv/kvd; " + h.guideBlock("compose.yaml up"))
		h.awaitSecured()
		h.compose("cd /srv/kvd; " + h.guideBlock("exec -T kvd1"))
	})
	h.step("other users cannot read the secrets", func() {
		h.expect(inExamples+"! runuser -u nobody cat compose.yaml secrets/peer/tls.key", "services:", "Permission denied")
	})
	h.step("an application cannot act as a peer", func() { h.expectOnlyPeersAdmitted(h.address("kvd1")) })
	writer := h.startWriter("127.0.0.1", "https://127.0.0.1:2379", "https://127.0.0.1:22379", "https://127.0.0.1:32379")
	keepsWrites := func(event string, do func()) {
		h.step("no write is lost by "+event, func() {
			do()
			h.awaitSecured()
			writer.expectNoLoss(h.t)
		})
	}
	keepsWrites("a lost volume", func() { h.loseVolume("rm -sf kvd2") })
	keepsWrites("recreating each container", func() {
		for _, service := range composeServices {
			h.compose("docker compose up -d --force-recreate " + service)
			h.awaitSecured()
			writer.waitForWrite(h.t)
		}
	})
	keepsWrites("quorum loss, which fails the health check", func() {
		h.compose("docker compose kill kvd2 kvd3")
		h.waitFor(inspectService("kvd1", "{{.State.Health.Status}}"), "unhealthy")
		h.compose("docker compose up -d")
	})
	keepsWrites("down and up", func() { h.compose("docker compose down && docker compose up -d") })
	keepsWrites("a changed image", func() {
		h.compose(h.guideBlock(">>.env"))
		h.run("docker commit --change 'LABEL changed=yes' $(docker create " + h.image + ") localhost/kvd:example")
		for _, service := range composeServices {
			h.compose("docker compose up -d " + service)
			h.expect(inspectService(service, "{{.Config.Labels.changed}} {{.Config.Env}}"), "yes", "STATE=existing")
			h.awaitSecured()
			writer.waitForWrite(h.t)
		}
	})
	keepsWrites("renewing the certificates", func() { h.expectRenewal("./create-secrets", h.address("kvd1")) })
	keepsWrites("a volume that is lost while the cluster is down", func() { h.loseVolume("down") })
	h.step("a plaintext cluster also rejects an anonymous read", func() {
		h.compose("docker compose down -v && rm .env && docker volume rm containers_backup && docker volume create containers_backup")
		h.compose(h.guideBlock("sed -i") + "docker compose up -d")
		h.awaitSecured()
		h.expect("curl -sS http://127.0.0.1:2379/health", `"health":"true"`)
	})
	h.step("a single container serves", func() {
		h.compose("docker compose down; v=$(cat ../../VERSION); " + strings.Replace(h.guideBlock("docker run -p"), "run", "run -d", 1))
		h.waitFor("kvctl --endpoints=127.0.0.1:2379 put greeting hello", "OK")
	})
}

func TestEnginePodmanRunsTheImage(t *testing.T) {
	h := newEngineHost(t, debian12, "podman", "runc", "iptables")
	h.t.Log(h.run("podman --version"))
	h.run(inExamples + "./create-secrets && podman secret create root-password secrets/root-password && podman load -i " + h.archive)
	kvctl := inExamples + "kvctl --endpoints=https://127.0.0.1:2379 --cacert=secrets/server/ca.crt "
	start := func() {
		// The host may have no cgroup controllers, which crun and a limit on processes need, and lower resource limits.
		h.run(inExamples + `systemd-run --same-dir podman --runtime=runc run --pids-limit=0 --ulimit=host --name=kvd \
			--user=65532 --secret=root-password -p 127.0.0.1:2379:2379 -v kvd:/var/lib/etcd -v ./secrets/server:/tls:ro \
			` + h.image + ` kvd --data-dir=/var/lib/etcd/data --initial-root-password-file=/run/secrets/root-password \
			--listen-client-urls=https://0.0.0.0:2379 --advertise-client-urls=https://127.0.0.1:2379 \
			--cert-file=/tls/tls.crt --key-file=/tls/tls.key`)
		h.waitFor(kvctl+"get greeting", anonymousRejected)
	}
	start()
	h.expect(kvctl+"--user=root put greeting hello <secrets/root-password", "OK")
	h.run("podman stop kvd && podman rm kvd")
	start()
	h.expect(kvctl+"--user=root get greeting <secrets/root-password", "hello")
}
