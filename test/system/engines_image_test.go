package system

import (
	"testing"
)

func TestEngineDockerUsesTheImageAsEtcds(t *testing.T) {
	h := newEngineHost(t, debian12, "docker.io", "docker-compose", "make")
	h.logOnFailure("docker logs --tail=40 etcd")
	h.run("docker load -i " + h.archive)
	start := func(options string) {
		h.run("docker rm -f etcd; docker run -d --name=etcd " + options + " " + h.image)
		h.waitFor("docker exec etcd etcdctl put started yes", "OK")
	}
	h.step("named users start, and numeric ones have group 0", func() {
		const process = "cd /proc/$(docker inspect -f '{{.State.Pid}}' etcd); "
		for user, ids := range map[string]string{
			"root": "0:0", "nobody": "65534:0", "1001:root": "1001:0", "nobody:nobody": "65534:65534",
			"1001": "1001:0", "65532": "65532:0", "65534": "65534:0",
		} {
			start("--user=" + user)
			h.expect(process+`stat -c '<%u:%g>' .; tr '\0' , <environ`, "<"+ids+">", "HOME=/,")
		}
	})
	h.step("the advice for Bitnami's settings makes the data durable and reachable", func() {
		const (
			bitnami = "-p 127.0.0.1:2379:2379 -v data:/bitnami/etcd -e ALLOW_NONE_AUTHENTICATION=yes"
			data    = "ETCD_DATA_DIR=/bitnami/etcd/data"
			listen  = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379"
			advised = bitnami + " -e " + data + " -e " + listen + " -e ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379"
		)
		h.expectFailure(78, "docker rm -f etcd; docker run --rm "+bitnami+" "+h.image, data)
		start(bitnami + " -e " + data)
		h.expect("docker logs etcd", listen)
		h.expect("docker exec etcd kvctl doctor", listen, "set KVD_BACKUP")
		start(advised)
		h.waitFor("kvctl --endpoints=127.0.0.1:2379 put greeting hello", "OK")
		start(advised)
		h.waitFor("kvctl --endpoints=127.0.0.1:2379 get greeting", "hello")
		h.expectNot("docker logs etcd", "Bitnami")
	})
	h.step("etcdctl and etcdutl run after docker cp", func() {
		h.run("mkdir /tools && docker cp etcd:/usr/local/bin/etcdctl /tools && docker cp etcd:/usr/local/bin/etcdutl /tools")
		const withoutKvd = "cd /tools; PATH=/tools; "
		h.waitFor(withoutKvd+"etcdctl snapshot save backup.db", "Snapshot saved")
		for _, tool := range []string{"etcdctl", "etcdutl"} {
			h.expect(withoutKvd+tool+" snapshot status backup.db -w json", "totalKey")
		}
	})
}
