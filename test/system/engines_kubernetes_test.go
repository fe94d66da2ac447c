package system

import (
	"fmt"
	"strings"
	"testing"
)

const kubectl = "kubectl -n kvd "

var pods = []string{"kvd-0", "kvd-1", "kvd-2"}

type kubernetesHost struct{ engineHost }

// awaitSecured waits until all pods are ready, and checks that each rejects an anonymous read.
func (h kubernetesHost) awaitSecured() {
	h.t.Helper()
	h.run(kubectl + "rollout status statefulset/kvd --timeout=3m")
	for _, pod := range pods {
		h.waitFor(kubectl+"get pod "+pod, "1/1", "Running")
		h.expect("! "+kubectl+"exec "+pod+" -- kvctl --endpoints=https://127.0.0.1:2379 get greeting", anonymousRejected)
	}
}

func (h kubernetesHost) address(pod string) string {
	h.t.Helper()
	return h.run(kubectl + "get pod " + pod + " -o jsonpath={.status.podIP}")
}

// exposeMembers returns an endpoint for each member that outlives its pod.
func (h kubernetesHost) exposeMembers() (endpoints []string) {
	h.t.Helper()
	for _, pod := range pods {
		address := h.run(kubectl + "expose pod " + pod + " --port=2379 --selector=statefulset.kubernetes.io/pod-name=" + pod +
			" -o jsonpath={.spec.clusterIP}")
		h.waitFor("curl -sk -m 2 https://"+address+":2379/health", `"health":"true"`)
		endpoints = append(endpoints, "https://"+address+":2379")
	}
	return endpoints
}

// evict returns a script that evicts a pod, as "kubectl drain" does.
func evict(pod string) string {
	return fmt.Sprintf(`echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' |
		kubectl create --raw /api/v1/namespaces/kvd/pods/%[1]s/eviction -f -`, pod)
}

func (h kubernetesHost) deploy() {
	h.t.Helper()
	h.run("ctr -n k8s.io images import " + h.archive + " && ctr -n k8s.io images tag " + h.image + " localhost/kvd:example")
	h.run("cd /srv/kvd; " + h.guideBlock("create namespace"))
	h.awaitSecured()
}

func newKubernetesHost(t *testing.T) kubernetesHost {
	t.Helper()
	h := kubernetesHost{newEngineHost(t, debian12, "containerd", "containernetworking-plugins", "iptables", "busybox-static")}
	h.logOnFailure(kubectl + "get pods,pvc,events; " + kubectl + "logs -l app=kvd --prefix --tail=40")
	h.run("systemctl start kvd && /source/test/system/testdata/start-kubernetes")
	t.Log(h.run("kubectl get nodes -o wide"))
	return h
}

func TestEngineKubernetesRunsTheManifest(t *testing.T) {
	h := newKubernetesHost(t)
	h.step("the cluster starts and rejects an anonymous read", h.deploy)
	h.step("the pods meet the restricted Pod Security Standard", func() {
		if out := h.run("kubectl label namespace kvd pod-security.kubernetes.io/enforce=restricted"); strings.Contains(out, "Warning") {
			h.t.Fatal(out)
		}
	})
	h.step("the Service reaches a member", func() {
		h.waitFor(kubectl+"exec kvd-0 -- kvctl --endpoints=https://kvd.kvd.svc:2379 get greeting", anonymousRejected)
	})
	h.step("an application cannot act as a peer", func() { h.expectOnlyPeersAdmitted(h.address("kvd-0")) })
	writer := h.startWriter("kvd.kvd.svc", h.exposeMembers()...)
	keepsWrites := func(event string, do func()) {
		h.step("no write is lost by "+event, func() {
			do()
			h.awaitSecured()
			writer.expectNoLoss(h.t)
		})
	}
	keepsWrites("a rolling restart", func() { h.run(kubectl + "rollout restart statefulset/kvd") })
	keepsWrites("evictions, which the budget limits to one", func() {
		h.run("kubectl cordon engine")
		h.waitFor(evict("kvd-0"), "Success")
		h.expect("! "+evict("kvd-1"), "disruption budget")
		h.run("kubectl uncordon engine")
	})
	keepsWrites("stopping all pods, after which a single one is live but not ready", func() {
		h.run(kubectl + "scale statefulset/kvd --replicas=0")
		h.waitFor(kubectl+"get pods", "No resources")
		h.run(kubectl + "scale statefulset/kvd --replicas=1")
		h.waitFor(kubectl+"get pod kvd-0 -o yaml", "started: true")
		pod := h.run(kubectl + "get pod kvd-0 -o jsonpath={.metadata.uid}")
		h.waitFor(kubectl+"get events --field-selector=involvedObject.uid="+pod, "Readiness probe failed")
		h.expect(kubectl+"get pod kvd-0", "0/1")
		h.run(inExamples + "kubectl apply -f kubernetes.yaml")
	})
	keepsWrites("renewing the certificates", func() {
		renewal := h.guideBlock("kubectl replace")
		h.run(inExamples + "install -D create-secrets /root/other/create-secrets && /root/other/create-secrets")
		for _, side := range []string{"server", "peer"} {
			h.expectFailure(1, "cd /root/other; "+renewal, side+"/ca.crt differ")
			h.run(inExamples + "cp -r secrets/" + side + "* /root/other/secrets")
		}
		h.expectRenewal(renewal, h.address("kvd-0"))
	})
	keepsWrites("a lost volume", func() {
		h.run(kubectl + "delete pvc/data-kvd-1 pod/kvd-1")
		h.waitFor(kubectl+"logs kvd-1", "kvd member rejoin")
		remedy := strings.TrimPrefix(h.guideBlock("member remove"), "set -e; ") // as in a terminal
		h.expectFailure(1, inExamples+strings.Replace(remedy, "lost=kvd-1", "lost=kvd-2", 1), "unhealthy cluster")
		h.run(inExamples + remedy)
	})
}
