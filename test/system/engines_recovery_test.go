package system

import (
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// recipe returns the only shell block of the recovery guide that contains part.
func (h engineHost) recipe(part string) string {
	h.t.Helper()
	return h.shellBlock("container-recovery.md", part)
}

// startRecipe returns the recovery guide's command with which a script starts the members after a recovery or a restore.
func (h engineHost) startRecipe(script, survivor string) string {
	h.t.Helper()
	return inExamples + strings.Replace(h.recipe(script+" start"), "SURVIVOR", survivor, 1)
}

// confirming returns a command that runs a script at a terminal, and answers its prompt.
func (h engineHost) confirming(script string) string {
	h.write("/root/recipe", script)
	return `rm -f /root/screen; { until grep -qsiE 'y/n|type .?yes|Script done' /root/screen; do sleep 0.2; done; echo yes
		until grep -qs 'Script done' /root/screen; do sleep 0.2; done; } | script -qefc 'sh /root/recipe' /root/screen`
}

// exampleCluster checks the outcome of recipes under either engine.
type exampleCluster struct {
	engineHost
	members []string
	exec    func(member string) string // begins a command that runs in a member's container
}

func (c exampleCluster) kvctl(args string) string { return c.exec(c.members[0]) + "kvctl " + args }

// putAndAwaitBackup sets app/color, and waits until a target has the value.
func (c exampleCluster) putAndAwaitBackup(color, target string) {
	c.t.Helper()
	c.waitFor(c.kvctl("put app/color "+color), "OK")
	c.waitFor(c.kvctl("get app/color --backup "+target), color)
}

// expectOneCluster checks that all members are voters of one cluster, in which app/color has a value.
func (c exampleCluster) expectOneCluster(color string) {
	c.t.Helper()
	for _, member := range c.members {
		c.waitFor(c.exec(member)+"kvctl get app/color", color)
		c.waitFor(c.exec(member)+"kvctl member list | grep -c 'started.*false$' | sed s/^/voters=/", "voters=3")
	}
}

func (c exampleCluster) expectPasswordReset(script string) {
	c.t.Helper()
	c.run(inExamples + "mv secrets/root-password /root/old-password; " + script)
	login := c.kvctl("--endpoints=https://127.0.0.1:2379 --user=root get app/color <")
	c.expect(login+"secrets/root-password", "app/color")
	c.expectFailure(1, login+"/root/old-password || exit 1", "authentication failed")
}

const signIn = "curl -sS -H 'Content-Type: application/json' "

func TestEngineDockerFollowsTheRecoveryGuide(t *testing.T) { withEachCompose(t, testComposeRecipes) }

func testComposeRecipes(h composeHost) {
	h.logOnFailure(inExamples + "docker ps -a; docker-compose logs --tail=25")
	c := exampleCluster{h.engineHost, composeServices, func(member string) string {
		return inExamples + "docker exec -i $(" + inspectService(member, "{{.Id}}") + ") "
	}}
	const target = "file:///var/backups/kvd"
	atTerminal := func(script string) string { return h.compose(h.confirming(h.forVersion(script))) }
	startMembers := func(survivor, color string) {
		start := h.startRecipe("compose-admin", survivor)
		if out := h.run(start); strings.Contains(out, "this host's backup target") {
			h.t.Fatal(out)
		}
		h.awaitSecured()
		if out := h.run(start); strings.Count(out, "Waiting for") != 1 {
			h.t.Fatalf("a second run has rejoined a member:\n%s", out)
		}
		c.expectOneCluster(color)
	}
	restore := func(flags string) {
		atTerminal(strings.Replace(h.recipe("compose-admin restore"), target, target+flags, 1))
	}
	h.step("a cluster adopts a new image without losing a write", func() {
		h.run("docker load -i " + h.archive + " && docker tag " + h.image + " localhost/kvd:example")
		h.compose("./create-secrets && docker volume create containers_backup && docker compose up -d")
		h.awaitSecured()
		writer := h.startWriter("127.0.0.1", "https://127.0.0.1:2379", "https://127.0.0.1:22379", "https://127.0.0.1:32379")
		h.run("docker commit --change 'LABEL changed=yes' $(docker create " + h.image + ") localhost/kvd:example")
		h.compose(h.guideBlock("for member in"))
		h.awaitSecured()
		writer.expectNoLoss(h.t)
		c.putAndAwaitBackup("blue", target)
		h.waitFor(c.kvctl("--user=root status <secrets/root-password"), "healthy:", "backup: up to date")
	})
	h.step("a deleted key is restored", func() {
		h.run(c.kvctl("del app/color"))
		atTerminal(h.recipe("exec kvd1 kvd restore"))
		c.expectOneCluster("blue")
	})
	h.step("the root password is reset", func() { c.expectPasswordReset(h.recipe("compose-admin reset-password")) })
	h.step("root signs in to the web UI", func() {
		h.expect(inExamples+signIn+`--cacert secrets/server/ca.crt https://127.0.0.1:2382/api/sign-in \
			-d '{"user": "root", "password": "'$(cat secrets/root-password)'"}'`, `"session"`)
	})
	h.step("a healthy cluster is not recovered", func() {
		h.expectFailure(1, inExamples+h.recipe("compose-admin recover"), "(healthy)")
		c.expectOneCluster("blue")
	})
	h.step("the cluster recovers from two lost volumes", func() {
		h.compose("docker compose rm -sf kvd1 kvd2 && docker volume rm containers_kvd1 containers_kvd2")
		h.waitFor(inspectService("kvd3", "{{.State.Health.Status}}"), "unhealthy")
		h.waitFor(c.exec("kvd3")+"kvctl status", "NO QUORUM")
		atTerminal(h.recipe("compose-admin recover"))
		startMembers("kvd3", "blue")
		c.putAndAwaitBackup("green", target)
	})
	h.step("the backup survives down -v and is restored, and empty members that start too early form no second one", func() {
		h.compose("docker compose down -v && rm .env")
		restore("")
		h.compose("docker compose up -d kvd2 kvd3")
		for _, service := range []string{"kvd2", "kvd3"} {
			h.waitFor(inspectService(service, "{{gt .RestartCount 0}}"), "true")
		}
		h.compose("docker compose stop")
		startMembers("kvd1", "green")
		c.putAndAwaitBackup("yellow", target)
	})
	h.step("the restored cluster is rolled back", func() {
		h.run(c.kvctl("del app/color"))
		c.putAndAwaitBackup("black", target)
		restore(" --before 'deleted app/'")
		startMembers("kvd1", "yellow")
		c.putAndAwaitBackup("white", target)
	})
}

// startBucket serves the bucket "backups" in the host's network, and returns the variables that the guide asks for.
func (h kubernetesHost) startBucket() string {
	h.t.Helper()
	address := h.network.Address + ":9000"
	h.write("/srv/s3", testkit.Read(h.t, oracle.S3(h.t).Path))
	h.run("chmod +x /srv/s3 && mkdir -p /srv/objects/backups /srv/about && " +
		"systemd-run /srv/s3 --access key --secret secret --region test --port " + address + " posix --sidecar /srv/about /srv/objects")
	return "bucket='s3://backups/kvd?endpoint=http://" + address + "&region=test' key_id=key secret_key=secret; "
}

func TestEngineKubernetesFollowsTheRecoveryGuide(t *testing.T) {
	h := newKubernetesHost(t)
	c := exampleCluster{h.engineHost, pods, func(pod string) string { return inExamples + kubectl + "exec -i " + pod + " -- " }}
	const target = `"$(./kubernetes-admin target)"`
	follow := func(command, survivor, color string) {
		prepare := inExamples + strings.TrimSpace(h.recipe("kubernetes-admin "+command+" "+survivor))
		h.expectFailure(1, prepare, "use --yes in scripts")
		h.run(prepare + " --yes")
		startPods := h.startRecipe("kubernetes-admin", survivor)
		h.run(startPods)
		h.expect(startPods, "no change") // A second run stops no pod.
		h.awaitSecured()
		h.expectFailure(1, prepare+" --yes", "nothing was changed")
		c.expectOneCluster(color)
	}
	loseVolumes := func(lost ...string) {
		h.run(kubectl + `patch configmap kvd -p '{"data": {"KVD_INITIAL_CLUSTER_STATE": null}}'`) // as if it had been recreated
		for _, pod := range lost {
			h.run(inExamples + "echo yes | " + strings.Replace(h.recipe("replace-claim"), "kvd-0", pod, 1))
			h.waitFor(kubectl+"get pvc data-"+pod, "Bound")
		}
		h.waitFor(kubectl+"get pods | grep -c 0/1 | sed s/^/unready=/", "unready=3")
	}
	h.step("a running cluster gets a backup without losing a write", func() {
		bucket := h.startBucket()
		h.deploy()
		h.run("kubectl label namespace kvd pod-security.kubernetes.io/enforce=restricted")
		writer := h.startWriter("kvd.kvd.svc", h.exposeMembers()...)
		h.run(inExamples + h.guideBlock("kubectl replace") + h.guideBlock("kubernetes.yaml &&"))
		h.run(bucket + h.guideBlock("generic kvd-backup"))
		h.awaitSecured()
		writer.expectNoLoss(h.t)
		h.expect(kubectl+"get configmap kvd -o yaml", "STATE: existing")
		c.putAndAwaitBackup("blue", target)
	})
	h.step("the pods ask for separate nodes and zones, but run on one node without a zone", func() {
		h.expect(kubectl+"get pod kvd-0 -o yaml", "topologyKey: kubernetes.io/hostname", "topologyKey: topology.kubernetes.io/zone")
	})
	h.step("the certificate has the pods' full names", func() {
		h.waitFor(c.kvctl("--endpoints=https://kvd-1.kvd-members.kvd.svc.cluster.local:2379 get greeting"), anonymousRejected)
	})
	h.step("a deleted key is restored", func() {
		h.run(c.kvctl("del app/color"))
		h.run(h.confirming(inExamples + h.recipe("-- kvd restore")))
		c.expectOneCluster("blue")
	})
	h.step("the root password is reset", func() { c.expectPasswordReset(h.recipe("kubernetes-admin reset-password")) })
	h.step("the link signs in to the web UI", func() {
		h.write("/root/open-ui", inExamples+h.guideBlock("kubernetes-admin ui"))
		h.run("systemd-run -E HOME=/root -p StandardOutput=file:/root/ui sh /root/open-ui")
		link := regexp.MustCompile(`(http://[^/]+)\S*[#=](\S+)`).FindStringSubmatch(h.waitFor("cat /root/ui", "Forwarding from"))
		h.expect(signIn+link[1]+`/api/sign-in -d '{"link": "`+link[2]+`"}'`, `"session"`)
	})
	h.step("a healthy cluster is not recovered", func() {
		h.expectFailure(1, inExamples+h.recipe("kubernetes-admin recover"), "1/1")
		h.expectFailure(1, inExamples+"./run-as-pod kvd-0 kvd cluster recover --yes", "stop pod/kvd-0 first")
		c.expectOneCluster("blue")
	})
	h.step("the cluster recovers from two lost volumes", func() {
		loseVolumes("kvd-0", "kvd-1")
		follow("recover", "kvd-2", "blue")
		c.putAndAwaitBackup("green", target)
	})
	h.step("the cluster is restored", func() {
		loseVolumes(pods...)
		follow("restore", "kvd-0", "green")
		c.putAndAwaitBackup("yellow", target)
	})
}
