package robust

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// rotationState is the progress of a CA rotation, according to the keys on the first host.
type rotationState struct {
	Step             string
	Members, Clients []struct{}
}

func (h *managed) rotationState() string {
	h.t.Helper()
	text := testkit.Value(os.ReadFile(h.DataFile("authority/keys")))(h.t)
	var e rotationState
	testkit.Must(h.t, json.Unmarshal(text, &e))
	return fmt.Sprintf("%s %d %d", e.Step, len(e.Members), len(e.Clients))
}

// moveLeader makes a host's member the leader.
func moveLeader(hosts []*managed, next *managed) {
	next.t.Helper()
	id := ""
	for line := range strings.Lines(next.MustKvctl("member", "list")) {
		if fields := strings.Split(line, ", "); len(fields) > 2 && fields[2] == next.Name {
			id = fields[0]
		}
	}
	testkit.Retry(next.t, "the leader moves", func(context.Context) error {
		var all []error
		for _, h := range hosts { // only the leader does it
			said, err := h.Kvctl("move-leader", id)
			if err == nil {
				return nil
			}
			all = append(all, fmt.Errorf("%w: %s", err, said))
		}
		return errors.Join(all...)
	})
}

// setCertificateLife sets the lifetime of all certificates from now on, and returns when the last of them
// expires.
func setCertificateLife(hosts []*managed, files *tls.Config, life time.Duration) (end time.Time) {
	holder := hosts[0]
	t := holder.t
	t.Helper()
	holder.MustKvctl("cluster", "authority", "--certificate-life="+life.String())
	for _, h := range hosts {
		testkit.Retry(t, "the new certificate", func(context.Context) error {
			conn, err := tls.Dial("tcp", "127.0.0.1:"+h.ClientPort, files)
			if err != nil {
				return err
			}
			defer conn.Close()
			shown := conn.ConnectionState().PeerCertificates[0]
			if lives := shown.NotAfter.Sub(shown.NotBefore) - time.Minute; (lives - life).Abs() > time.Second { // a minute is for clocks that are off
				return fmt.Errorf("%s presents a certificate that is valid for %v", h.Name, lives)
			}
			if shown.NotAfter.After(end) {
				end = shown.NotAfter
			}
			return nil
		})
	}
	return end
}

// Clients use a cluster whose certificates are valid for less than a minute, and are renewed. Then the CA is
// rotated. One member is killed at each step of the rotation, and then the first signer. The clients continue
// until the first certificates have expired.
func TestNoRequestFailsDuringRenewalAndCARotation(t *testing.T) {
	t.Parallel() // it waits most of the time
	hosts := newManagedCluster(t)
	holder, leader, other := hosts[0], hosts[1], hosts[2]
	moveLeader(hosts, leader)
	files := filepath.Join(t.TempDir(), "root")
	export := func() *tls.Config {
		holder.MustKvctl("cluster", "certificates", "--export="+files)
		return exportedTLSConfig(t, files)
	}
	p := startApplications(t, hosts, export())
	p.waitWrites()
	const life = 45 * time.Second
	first := setCertificateLife(hosts, p.files.Load(), life)
	setCertificateLife(hosts, p.files.Load(), 3*life) // that makes two thirds of the first ones' life be over

	was, steps := holder.rotationState(), 0
	follow := func(end string) {
		t.Helper()
		for limit := time.Now().Add(recoveryTimeout); was != end; time.Sleep(time.Millisecond) {
			if time.Now().After(limit) || t.Failed() {
				t.Fatalf("the exchange stays at %q", was)
			}
			if is := holder.rotationState(); is != was {
				was, steps = is, steps+1
				other.disturb(other.Kill)
				holder.disturb(holder.Kill)
			}
		}
	}
	done := make(chan error)
	go func() {
		done <- testkit.RetryFor(recoveryTimeout, func(context.Context) error {
			said, err := holder.Kvctl("cluster", "rotate")
			if err == nil && !strings.Contains(said, "kvctl client-certificate root") || err != nil {
				return fmt.Errorf("%w: %s", cmp.Or(err, errors.New("it is not so far")), said)
			}
			return nil
		})
	}()
	follow("replacing 1 2") // the previous CA is trusted only for clients
	if err := <-done; err != nil {
		t.Error(err)
	}
	renewed := export()
	testkit.Contains(t, holder.MustKvctl("cluster", "rotate", "--status"), "restart them:\n\n  user root at 127.0.0.1\n")
	p.finish()
	p = startApplications(t, hosts, renewed)
	follow(" 1 1")
	if said, err := holder.Kvctl("cluster", "rotate", "--finish", "--yes"); err != nil || !strings.Contains(said, "Nothing was changed") {
		t.Errorf("ending a finished rotation: %v: %s", err, said)
	}
	if steps < 3 {
		t.Errorf("only %d steps were seen", steps)
	}
	testkit.Eventually(t, "the first certificates expire", func() bool { return time.Now().After(first) })
	p.waitWrites()
	p.finish()
}

func TestDoctorNamesAReplacedCertificateInUseAndCausesNoFailedRequest(t *testing.T) {
	t.Parallel()
	hosts := formCluster(t, newManaged(t, "one"), newManaged(t, "two"))
	signer, other, dir := hosts[0], hosts[1], t.TempDir()
	if said, err := signer.Kvctl("client-certificate", "app", "--role=typo", "--dir="+dir); err == nil || strings.Contains(said, `{"level"`) {
		t.Errorf("a misspelled role: %v: %s", err, said)
	}
	signer.MustKvctl("client-certificate", "root", "--ttl=48h", "--dir="+dir)
	conn := testkit.Value(tls.Dial("tcp", "127.0.0.1:"+other.ClientPort, exportedTLSConfig(t, dir)))(t)
	defer conn.Close()
	testkit.Value(io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"))(t)
	testkit.Value(conn.Read(make([]byte, 1)))(t)
	testkit.Contains(t, signer.MustKvctl("client-certificate", "root", "--dir="+dir), "Restart the applications")
	testkit.Contains(t, signer.MustKvctl("cluster", "certificates"), "in use from 127.0.0.1")

	failures := func() (lines []string) {
		for _, h := range hosts {
			_, text, err := h.Get(t.Context(), "/metrics")
			testkit.Must(t, err)
			rejected := regexp.MustCompile(`(?m)^grpc_server_handled_total\{grpc_code="(FailedPrecondition|PermissionDenied|InvalidArgument)".* [1-9]\d*$`)
			lines = append(lines, rejected.FindAllString(text, -1)...)
		}
		return lines
	}
	before := failures()
	said, _ := signer.Kvctl("doctor") // The certificate is a problem.
	testkit.Contains(t, strings.Join(strings.Fields(said), " "), "user root presents from 127.0.0.1 expires in 47 hours")
	if after := failures(); !slices.Equal(before, after) || strings.Contains(said, "was not compared") {
		t.Errorf("the failed requests were %q and are %q\n%s", before, after, said)
	}

	signer.MustKvctl("client-certificate", "app", "--dir="+dir)
	users := pb.NewAuthClient(signer.Dial())
	const password = "a long password"
	testkit.Value(users.UserChangePassword(t.Context(), &pb.AuthUserChangePasswordRequest{Name: "app", Password: password}))(t)
	testkit.Value(users.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "app", Password: password}))(t)

	if said := signer.MustKvctl("status"); strings.Contains(said, "handshakes") {
		t.Errorf("kvctl reports its own connections:\n%s", said)
	}
	signer.MustKvctl("cluster", "rotate")
	testkit.Eventually(t, "status reports the rotation", func() bool {
		said, _ := signer.Kvctl("status")
		return strings.Contains(said, "certificates: the CA rotation that began")
	})
}
