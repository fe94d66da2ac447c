package previous

import (
	"crypto/x509"
	"slices"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// An upgradeNote justifies a note in CHANGELOG.md: one script has a wrong result with an earlier release, and the
// right one with this version.
type upgradeNote struct {
	begins       string // the first words of the note
	release      string // one of RELEASES in the Makefile
	script       func(t *testing.T, kvd, kvctl oracle.Binary) (result string)
	wrong, right string
}

func upgradeNotes() []upgradeNote {
	return []upgradeNote{
		{
			begins: "A running member keeps its peer certificate", release: "1.12.0", script: renewWithoutClientUsage,
			wrong: "the other member rejects the certificate", right: "the other member serves",
		},
	}
}

// The notes up to lastUntestedRelease, and these notes of 1.13.0, have no script. Add none to the list.
const lastUntestedRelease = "1.12.1"

var untestedNotes = []string{
	"A member that has not caught up",
	"A leader with a slow disk",
	"While no quorum can write",
	"A script that forces a new CA rotation",
	"Two voters that are left",
	"After a recovery, the old members exit",
	"An interruption or a failed start",
	"Reload the alerting rules",
	"After a manual `snapshot restore`",
	"If you have copied the manual's",
}

func TestEachUpgradeNoteCorrectsAWrongResult(t *testing.T) {
	for _, note := range upgradeNotes() {
		if note.wrong == note.right {
			t.Errorf("%q expects the same result of both versions", note.begins)
		}
		expect := func(version string, kvd, kvctl oracle.Binary, want string) {
			t.Run(note.begins+"/"+version, func(t *testing.T) {
				t.Parallel()
				if got := note.script(t, kvd, kvctl); got != want {
					t.Errorf("got %q, want %q", got, want)
				}
			})
		}
		expect(note.release, oracle.KvdRelease(t, note.release), oracle.KvctlRelease(t, note.release), note.wrong)
		expect("current", oracle.Kvd(t), oracle.Kvctl(t), note.right)
	}
}

func TestEachNewUpgradeNoteHasAScript(t *testing.T) {
	unmatched := slices.Clone(untestedNotes)
	for _, note := range upgradeNotes() {
		unmatched = append(unmatched, note.begins)
	}
	recent, _, _ := strings.Cut(testkit.Read(t, "../../CHANGELOG.md"), "\n## "+lastUntestedRelease+" ")
	for _, section := range strings.Split(recent, "\n### Upgrade notes\n")[1:] {
		section, _, _ = strings.Cut(section, "\n#")
		for _, note := range strings.Split(section, "\n- ")[1:] {
			i := slices.IndexFunc(unmatched, func(begins string) bool { return strings.HasPrefix(note, begins) })
			if i < 0 {
				t.Errorf("upgradeNotes has no script for this note: %s", note)
				continue
			}
			unmatched = slices.Delete(unmatched, i, i+1)
		}
	}
	for _, begins := range unmatched {
		t.Errorf("no upgrade note in CHANGELOG.md begins with %q", begins)
	}
}

// renewWithoutClientUsage gives one of two members a peer certificate that is valid only for servers, and then
// restarts the other member, so that they need new connections.
func renewWithoutClientUsage(t *testing.T, kvd, _ oracle.Binary) (result string) {
	ca := testkit.NewCA(t)
	c := oracle.StartCluster(t, []oracle.Binary{kvd}, oracle.ClusterOptions{Size: 2, Member: func(_ int, o *oracle.Options) {
		cert := ca.Issue(o.Name)
		o.PeerURL = strings.Replace(o.PeerURL, "http:", "https:", 1)
		o.Args = append(o.Args, "--peer-client-cert-auth", "--peer-trusted-ca-file="+ca.CertFile,
			"--peer-cert-file="+cert.CertFile, "--peer-key-file="+cert.KeyFile)
	}})
	renewed, other := c.Members[0], c.Members[1]
	ca.Issue(renewed.Name, testkit.Usage(x509.ExtKeyUsageServerAuth))
	testkit.Must(t, renewed.Signal(syscall.SIGHUP))
	testkit.Eventually(t, "the member loads or rejects the certificate", func() bool {
		return strings.Contains(renewed.Log(), "files of peer TLS are in service") || strings.Contains(renewed.Log(), "clientAuth")
	})

	other.Kill()
	other.Relaunch()
	testkit.Eventually(t, "the other member accepts or rejects a connection", func() bool {
		switch log := other.Log(); {
		case strings.Contains(log, "incompatible key usage"):
			result = "the other member rejects the certificate"
		case strings.Count(log, "ready to serve client requests") > 1:
			result = "the other member serves"
		}
		return result != ""
	})
	return result
}
