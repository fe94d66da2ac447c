package cluster

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/internal/doctor"
	"kvd/internal/pki/clientcert"
	"kvd/internal/sim/plan"
)

const (
	day = 24 * time.Hour
	// All wall clocks jump stepsPerYear times a year. A step is shorter than minNotice, so no warning is skipped.
	stepsPerYear = 13
	minNotice    = 30 * day
	// settlingYears is how long files may accumulate before their retention applies.
	settlingYears = 4
)

// aging lets years pass on a cluster with the built-in CA. An application has a renewable certificate, and an
// administrator has an ordinary one. Both run on the first host.
//
// Timers and the monotonic clock do not see the jumps of the wall clock. Backups depend on them, so package ship tests
// their growth.
type aging struct {
	*operator
	signer          *host
	rotations       int
	hasAwaitedTimer bool           // the signers have once renewed the members' certificates unprompted
	peakFiles       map[string]int // by directory, during the settlingYears
}

const (
	issueApplication   = "kvctl client-certificate app --role=root --renewable --dir=/etc/kvctl/app"
	issueAdministrator = "kvctl client-certificate alice --role=root --for=kvctl --dir=/etc/kvctl/alice"
)

func (o *operator) letYearsPass(years int) {
	a := &aging{operator: o, signer: o.hosts[0], peakFiles: map[string]int{}}
	a.succeed("kvctl cluster revoke root", "kvctl user add json:secret", "kvctl user grant-role json root")
	a.succeed(issueApplication, issueAdministrator)
	for year := 1; year <= years; year++ {
		// Each year, a person comes and goes, and a join token stays unused.
		a.succeed(fmt.Sprint("kvctl client-certificate guest --dir=/tmp/", year), "kvctl cluster revoke guest", "kvctl cluster invite")
		for range stepsPerYear {
			a.advanceClocks(365 * day / stepsPerYear)
			a.succeed("kvctl client-certificate --renew --dir=/etc/kvctl/app",
				"kvctl --context=app put key value", "kvctl --context=alice get key", "kvctl --context=app --user=json:secret get key")
			a.followDoctor()
		}
		a.checkGrowth(year)
	}
	if a.rotations != years/10 {
		a.failf(plan.AgedBadly, "%d CA rotations were needed in %d years", a.rotations, years)
	}
}

func (a *aging) succeed(lines ...string) {
	for _, line := range lines {
		if !a.signer.run(commandTimeout, line).ok() {
			a.failf(plan.AgedBadly, "%s has failed on %s", line, time.Now().Format(time.DateOnly))
		}
	}
}

// advanceClocks returns once the members have renewed the certificates that are due.
func (a *aging) advanceClocks(by time.Duration) {
	time.Sleep(2 * time.Second) // The renewals stay within their rate limit.
	a.clientHost.StepClock(by)
	for _, h := range a.hosts {
		h.StepClock(by)
	}
	a.logf(nil, "today is %s", time.Now().Format(time.DateOnly))
	isDue := func(h *host) bool { return h.timeLeft(dataDir+"/tls/peer.crt") < minNotice }
	if a.hasAwaitedTimer { // Simulating ten idle minutes is expensive, and setting the policy starts the same pass.
		a.succeed("kvctl cluster authority --signers=several")
	}
	for began := a.now(); slices.ContainsFunc(a.hosts, isDue); time.Sleep(time.Second) {
		a.hasAwaitedTimer = true
		if a.now()-began > time.Hour {
			a.failf(plan.AgedBadly, "a member's certificate is not renewed")
		}
	}
}

// timeLeft returns how long the first certificate in a file stays valid.
func (h *host) timeLeft(file string) time.Duration {
	cert, err := clientcert.Parse(h.readFile(file))
	if err != nil {
		return 0
	}
	return time.Until(cert.NotAfter)
}

// followDoctor applies the two remedies that the manual expects. Afterward, nothing may be about to expire.
func (a *aging) followDoctor() {
	var findings []finding
	if err := json.Unmarshal([]byte(a.signer.run(commandTimeout, "kvctl doctor -w json").output), &findings); err != nil {
		a.failf(plan.AgedBadly, "read the findings: %v", err)
	}
	for _, f := range findings {
		switch {
		case f.Severity != doctor.Warning && f.Severity != doctor.Problem:
		case strings.Contains(f.Found, " presents from "): // Members also remember the uses before the latest jumps.
		case strings.Contains(f.Found, "of user alice") && strings.Contains(f.Remedy, "kvctl client-certificate"):
			a.succeed(issueAdministrator)
		case strings.Contains(f.Found, "the built-in CA is valid only") && strings.Contains(f.Remedy, "kvctl cluster rotate"):
			a.rotate()
		default:
			a.failf(plan.AgedBadly, "doctor says: %s", f.Found)
		}
	}
	for _, file := range []string{"/etc/kvctl/app/app.crt", "/etc/kvctl/alice/alice.crt", dataDir + "/tls/members.crt"} {
		if a.signer.timeLeft(file) < minNotice {
			a.failf(plan.AgedBadly, "doctor has not announced that %s expires", file)
		}
	}
}

func (a *aging) rotate() {
	a.rotations++
	a.succeed("kvctl cluster rotate", issueApplication, issueAdministrator)
	time.Sleep(time.Hour + time.Minute) // The rotation waits that long for clients with old certificates.
}

// checkGrowth fails if a directory has more than twice as many files as it had at most in the settlingYears.
func (a *aging) checkGrowth(year int) {
	files := map[string]int{}
	for _, h := range a.hosts {
		h.call(func() {
			for _, root := range []string{"/var/lib", "/etc"} {
				err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
					files[filepath.Dir(path)]++
					return err
				})
				if err != nil {
					a.failf(plan.SetupFailed, "count the files: %v", err)
				}
			}
		})
		if h.readFile(dataDir+"/authority/keys") != nil { // Signers remember the revoked key of each year's guest forever.
			files[dataDir+"/authority/issued"] -= year
		}
		files["the revocation lists"] += strings.Count(string(h.readFile(dataDir+"/tls/revoked.json")), `":`)
	}
	a.logf(nil, "files after year %d: %v", year, files)
	for _, dir := range slices.Sorted(maps.Keys(files)) {
		if year <= settlingYears {
			a.peakFiles[dir] = max(a.peakFiles[dir], files[dir])
		} else if files[dir] > 2*a.peakFiles[dir] {
			a.failf(plan.AgedBadly, "%s has grown from %d to %d entries", dir, a.peakFiles[dir], files[dir])
		}
	}
}
