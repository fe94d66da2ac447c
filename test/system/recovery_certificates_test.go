package system

import (
	"fmt"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// TestExpiredCertificateFilesAreReplacedAsDocumented follows "Certificate errors" in a cluster that has certificates from
// the operator's CA. The members regain quorum without a restart.
func TestExpiredCertificateFilesAreReplacedAsDocumented(t *testing.T) {
	t.Parallel()
	needHosts(t)
	testkit.Long(t)
	const (
		newKey = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
		files  = `cert-file = "/etc/kvd/member.crt"
key-file = "/etc/kvd/member.key"
trusted-ca-file = "/etc/kvd/ca.crt"
peer-cert-file = "/etc/kvd/member.crt"
peer-key-file = "/etc/kvd/member.key"
peer-trusted-ca-file = "/etc/kvd/ca.crt"
`
		kvctl = "kvctl --cacert=/etc/kvd/ca.crt --cert=/etc/kvd/member.crt --key=/etc/kvd/member.key --endpoints=https://10.0.0.1:2379 "
	)
	s := newSite(t, readRunbook(t), staticConfig, false)
	issue := func(days int) {
		for _, h := range s.hosts {
			h.run(fmt.Sprintf(`%s -subj /CN=%s -addext subjectAltName=IP:%s -keyout new.key -out new.csr &&
				openssl x509 -req -in new.csr -copy_extensions copy -CA /mnt/backup/ca.crt -CAkey /mnt/backup/ca.key -days %d -out new.crt &&
				install -o kvd -m 600 new.key /etc/kvd/member.key && install new.crt /etc/kvd/member.crt`, newKey, h.name, h.address(), days))
		}
	}
	s.hosts[0].run(newKey + "-x509 -subj /CN=ca -keyout /mnt/backup/ca.key -out /mnt/backup/ca.crt")
	for i, h := range s.hosts {
		withTLS := strings.NewReplacer("$N", fmt.Sprint(i+1), "http://10.78.0.", "https://10.0.0.")
		h.write("/etc/kvd/kvd.toml", withTLS.Replace(plainConfig)+files)
		h.run("install /mnt/backup/ca.crt /etc/kvd/")
	}
	issue(90)
	s.hosts.run("systemctl start --no-block kvd")
	s.hosts[0].waitFor(kvctl+"put greeting hello", "OK")

	s.hosts.run("systemctl stop kvd")
	issue(-1)
	s.hosts[1:].run("systemctl start --no-block kvd")
	s.hosts[0].startAndSee("certificate has expired")

	issue(90)
	s.hosts[0].waitFor(kvctl+"status", "healthy: 3 of 3 voters are up")
	s.hosts[0].expect(kvctl+"get greeting", "hello")
}

// signer returns the first host, once every host has the CA keys.
func (s *site) signer() *host {
	for _, h := range s.hosts {
		h.waitFor("ls /var/lib/kvd/authority", "keys")
	}
	return s.hosts[0]
}

// expireCertificates keeps all hosts stopped until their certificates have expired. A container cannot have a clock
// of its own, so the certificates get the shortest lifetime.
func (s *site) expireCertificates() {
	const expiresWithin = "openssl x509 -noout -in /var/lib/kvd/tls/peer.crt -checkend "
	signer := s.signer()
	signer.run("kvctl cluster authority --certificate-life=30s")
	for _, h := range s.hosts {
		h.waitFor(expiresWithin+"60", "will expire")
	}
	s.hosts.run("systemctl stop kvd")
	for _, h := range s.hosts {
		h.waitFor(expiresWithin+"0", "will expire")
	}
	s.hosts.run("systemctl start --no-block kvd")
	s.checkServing()
	signer.run("kvctl cluster authority --certificate-life=2160h")
	for _, h := range s.hosts {
		h.waitFor(expiresWithin+"3600", "will not expire")
	}
}

// expireClientCertificate lets an application's certificate expire, renews it with the command that issued it, and
// starts the application again.
func (s *site) expireClientCertificate() {
	const issue = "kvctl client-certificate expiring --role=root --dir=expiring"
	signer := s.signer()
	signer.run(issue + " --ttl=1s")
	signer.waitFor(readAs("expiring", "expiring"), "expired")
	signer.waitFor("kvctl doctor", "the certificate that user expiring presents")
	signer.run(issue)
	signer.expect(readAs("expiring", "expiring"), "kept")
	signer.run("systemd-run --same-dir " + strings.Replace(readAs("expiring", "expiring"), "get", "watch", 1))
}

// loseSignersCertificates deletes the tls directory of the only signer. The other hosts keep running.
func (s *site) loseSignersCertificates() {
	signer := s.signer()
	signer.run("kvctl cluster authority --signers=one")
	for _, h := range s.hosts[1:] {
		h.waitFor("test -e /var/lib/kvd/authority/keys || echo deleted", "deleted")
	}
	signer.run("systemctl stop kvd; rm -r /var/lib/kvd/tls; systemctl start --no-block kvd")
	signer.runOnTerminal("kvd cluster create")
	signer.run("kvctl cluster authority --signers=several")
}

// loseAllCertificates deletes the tls directory of every host, so that no member keeps running.
func (s *site) loseAllCertificates() {
	s.signer()
	s.hosts.run("systemctl stop kvd; rm -r /var/lib/kvd/tls")
	s.hosts.runConcurrently("kvd cluster create --yes")
}

// expireFixtures gives a member additional ports with self-signed certificates, and replaces those with expired ones.
func (s *site) expireFixtures() {
	one := s.hosts[0]
	one.run(`cp /etc/kvd/kvd.toml plain.toml && printf 'auto-tls = true\npeer-auto-tls = true\n' >>/etc/kvd/kvd.toml &&
		sed -i -E 's#^(listen-.*:)23(..)"#\123\2,https://10.0.0.1:24\2"#' /etc/kvd/kvd.toml && systemctl restart kvd`)
	one.run(`systemctl stop kvd; for d in /var/lib/kvd/fixtures/*; do
		openssl x509 -in $d/cert.pem -key $d/key.pem -days -1 -out expired.pem && cat expired.pem >$d/cert.pem || exit; done; systemctl start kvd`)
	requests := []string{
		"curl -sS --cacert /var/lib/kvd/fixtures/client/cert.pem https://10.0.0.1:2479/version",
		"curl -sS --cacert /var/lib/kvd/fixtures/peer/cert.pem https://10.0.0.1:2480/version",
	}
	for _, request := range requests {
		one.expect("! "+request, "certificate has expired")
	}
	one.run("systemctl stop kvd && rm -r /var/lib/kvd/fixtures/ && systemctl start kvd")
	for _, request := range requests {
		one.expect(request, "etcdserver")
	}
	one.run("cp plain.toml /etc/kvd/kvd.toml && systemctl restart kvd")
}

func (s *site) loseAuthority() {
	s.hosts.run("systemctl stop kvd; rm -rf /var/lib/kvd/authority")
	s.hosts.run("systemctl start --no-block kvd")
	s.hosts[0].waitFor("kvctl doctor", "no member has the CA keys")
}

// restoreAuthority puts a copy of the CA keys on a host. The copy belongs to root.
func (s *site) restoreAuthority() {
	three := s.hosts[2]
	s.signer().run("cp -r /var/lib/kvd/authority /mnt/backup/")
	s.loseAuthority()
	three.run("cp -r /mnt/backup/authority /var/lib/kvd/ && chown -R kvd: /var/lib/kvd/authority && systemctl restart kvd")
	three.waitFor("kvctl client-certificate restored --role=root --dir=restored", "restored.crt")
	three.expect(readAs("restored", "restored"), "kept")
}

// replaceAuthority creates a new CA, and follows the last paragraph of "Lost CA keys".
func (s *site) replaceAuthority() {
	one := s.hosts[0]
	s.signer().run("kvctl client-certificate old --role=root --dir=/mnt/backup/old")
	one.run("cp -r /mnt/backup/old .")
	s.loseAuthority()
	s.follow("Lost CA keys")
	one.run("kvctl client-certificate new --role=root --dir=new")
	one.waitFor(readAs("old", "new"), "kept")
	one.runOnTerminal("kvctl cluster rotate --finish")
	one.waitFor(readAs("new", "new"), "kept")
	one.waitFor(readAs("old", "new")+" || echo rejected", "rejected")
	one.waitFor(readAs("new", "old"), "certificate signed by unknown authority")
}

// readAs returns a command that reads a key with the certificate of one user and the ca.crt of another. Each user's
// files are in a directory with the user's name.
func readAs(user, trusting string) string {
	files := user + "/" + user
	return "kvctl get app/1 --endpoints=https://10.0.0.2:2379 --cacert=" + trusting + "/ca.crt --cert=" + files + ".crt --key=" + files + ".key"
}
