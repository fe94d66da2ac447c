package ui

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// backedUp is a member with a continuous backup.
type backedUp struct {
	*member
	target string
	env    []string // for access to the target
	flags  []string // for reading the backup
}

// startWithBucket starts an S3 server, and a member with an encrypted backup in it.
func startWithBucket(t *testing.T) *backedUp {
	address, home := testkit.FreeAddress(t), t.TempDir()
	objects, sidecar, keyFile := filepath.Join(home, "objects"), filepath.Join(home, "sidecar"), filepath.Join(home, "key")
	testkit.Must(t, os.MkdirAll(filepath.Join(objects, "backups"), 0o700))
	testkit.Must(t, os.Mkdir(sidecar, 0o700))
	testkit.Must(t, os.WriteFile(keyFile, []byte(strings.Repeat("5a", 32)+"\n"), 0o600))
	oracle.Launch(t, oracle.S3(t), oracle.Options{Name: "S3", Proxy: oracle.ByFile, Args: []string{
		"--access", "key", "--secret", "secret", "--region", "test", "--port", address, "posix", "--sidecar", sidecar, objects,
	}})
	testkit.Eventually(t, "the S3 server listens", func() bool {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		return err == nil && conn.Close() == nil
	})
	m := &backedUp{member: newMember(t), target: "s3://backups/kvd", flags: []string{"--backup-key-file=" + keyFile}, env: []string{
		"AWS_ENDPOINT_URL=http://" + address, "AWS_ENDPOINT_URL_S3=http://" + address,
		"AWS_ACCESS_KEY_ID=key", "AWS_SECRET_ACCESS_KEY=secret", "AWS_REGION=test",
	}}
	m.Member = oracle.Start(t, oracle.Kvd(t), oracle.Options{Env: m.env, Args: m.args("--backup="+m.target, "--backup-verify=false", m.flags[0])})
	return m
}

// shell runs a command line of kvd or kvctl as a user would, and returns its standard output.
func (m *backedUp) shell(line string) (string, error) {
	programs := fmt.Sprintf(`kvd() { %q "$@"; }; kvctl() { %q "$@"; }; `, oracle.Kvd(m.t).Path, oracle.Kvctl(m.t).Path)
	cmd := exec.CommandContext(m.t.Context(), "bash", "-c", programs+line)
	cmd.Env = slices.Concat(os.Environ(), m.env, []string{"PATH=" + filepath.Dir(oracle.Kvd(m.t).Path) + ":" + os.Getenv("PATH")})
	var stderr strings.Builder
	cmd.Stderr = &stderr
	output, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", line, err, &stderr)
	}
	return string(output), err
}

// awaitUpload waits until the backup has the member's current revision, and returns the --at value for its end.
func (m *backedUp) awaitUpload() string {
	m.t.Helper()
	var now struct{ Header struct{ Revision int64 } }
	testkit.Must(m.t, json.Unmarshal([]byte(m.kvctl("get any -w json")), &now))
	var end struct {
		Moment   string
		Revision int64
	}
	testkit.Eventually(m.t, "the backup has the current revision", func() bool {
		output, err := m.shell("kvd restore --preview -w json " + m.target + " " + strings.Join(m.flags, " "))
		return err == nil && json.Unmarshal([]byte(output), &end) == nil && end.Revision == now.Header.Revision
	})
	return end.Moment
}

// checkBusy clicks a button twice before any response can arrive. It checks that the button is disabled
// meanwhile, and that the clicks send one request.
func (b *tab) checkBusy(text string) {
	b.t.Helper()
	got := ""
	b.await("a button "+text, func() bool {
		got = b.eval(`((button, original) => {
			if (!button) return '';
			let requests = 0;
			window.fetch = (...request) => (requests++, original(...request));
			button.click();
			button.click();
			window.fetch = original;
			return [requests, button.disabled];
		})([...document.querySelectorAll('button')].find(e => e.textContent === %s && !e.disabled), window.fetch)`, text)
		return got != ""
	})
	if got != "1,true" {
		b.t.Errorf("requests after two clicks on %s, and whether it is disabled: %s", text, got)
	}
}

// preview previews a time, and waits for the result or the error.
func (b *tab) preview(at, prefix string) {
	b.t.Helper()
	b.enter("[name=prefix]", prefix)
	b.enter("[name=at]", at+"\r")
	b.await("the end of the preview", func() bool { return b.eval(`document.querySelector('main form button').disabled`) == "false" })
}

func TestPreviewNamesTheKeysAndDescribesItsCommands(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	b := newTab(t)
	m := startWithBucket(t)
	m.enableUsers()
	live, ended := m.grant(), m.grant()
	for _, line := range []string{
		"put top 1", "put app/changed 1", "put app/kept 1", "put app/<i>gone 1", "put app/leased 1 --lease " + live,
		"put app/ended 1 --lease " + ended, "put app/released 1 --lease " + ended,
	} {
		m.kvctl(line)
	}
	m.putAll(numbered("it's/%04d", 1030, "1", 0)...)
	at := m.awaitUpload()
	for _, line := range []string{
		"put app/changed 2", "del app/<i>gone", "del app/leased", "put app/released 2", "lease revoke " + ended, "put app/new 1",
		"del --prefix it's/",
	} {
		m.kvctl(line)
	}
	offered := func(id string) string { return b.eval(`document.querySelector(%s).textContent`, id+" code") }
	run := func(id string, restored, skipped int) {
		t.Helper()
		var output struct {
			Plan struct {
				LeaseEnded struct{ Count int } `json:"lease_ended"`
			}
			Result struct{ Restored struct{ Count int } }
		}
		printed := testkit.Value(m.shell(offered(id) + " --yes -w json"))(t)
		testkit.Must(t, json.Unmarshal([]byte(printed), &output))
		if output.Result.Restored.Count != restored || output.Plan.LeaseEnded.Count != skipped {
			t.Errorf("the preview says %q, but the command prints %s", b.text(id), printed)
		}
	}

	b.open(m.link())
	b.press("Backup")
	b.sees("#backups .well", "up to date", m.target)
	b.enter("[name=at]", at)
	b.checkBusy("Preview")
	b.seesInWindow("#preview", "the database had 1,037 keys")
	b.sees("#put-back", "This command recreates 1,032 keys, and skips 1 key whose lease has ended:")
	b.sees("#differences", "1,036 keys differ", "The list omits 32 of them", "1 to 20 of 1,004", "app/<i>gone deleted recreated recreated")
	b.press("Next page")
	b.sees("#differences", "21 to 40 of 1,004", "it's/0018")
	b.press("Keys by prefix")
	b.sees("#prefixes", "(no prefix) 1")
	b.checkAccessible("backup")
	if listed, err := m.shell(offered("#differences")); strings.Count(listed, "\n") != 1036 {
		t.Errorf("the command that lists all differences prints %d lines: %v", strings.Count(listed, "\n"), err)
	}

	b.sees("#new-cluster", "creates a data directory with 1,037 keys")
	data, peer := filepath.Join(t.TempDir(), "data"), "http://"+testkit.FreeAddress(t)
	testkit.Value(m.shell(strings.Replace(offered("#new-cluster"), "DIRECTORY", data, 1) +
		" --name=m1 --initial-cluster=m1=" + peer + " --initial-advertise-peer-urls=" + peer))(t)
	restored := newMember(t)
	restored.Member = oracle.Start(t, oracle.Kvd(t), oracle.Options{DataDir: data, PeerURL: peer, Args: restored.args()})
	testkit.Contains(t, restored.kvctl("get --prefix --count-only -w fields", ""), `"Count" : 1037`)

	b.preview(at, "app/")
	b.sees("#differences", "6 keys differ", "app/leased deleted recreated recreated", "app/changed changed left alone reverted",
		"app/ended deleted, and its lease has ended skipped skipped",
		"app/released changed, and its former lease has ended left alone skipped", "app/new added left alone left alone")
	b.sees("#put-back", "This command recreates 2 keys, and skips 1 key whose lease has ended:")
	b.picture("preview")
	run("#put-back", 2, 1)
	m.expect("app/changed", "2")
	m.kvctl("del app/kept")
	b.preview(at, "app/")
	b.sees("#overwrite", "recreates 1 key and reverts 1, and skips 2 keys whose lease has ended:")
	run("#overwrite", 2, 2)
	m.expect("app/new", "1")
	b.preview(at, "app/")
	b.sees("#preview", "There is nothing to put back, apart from 2 keys whose lease has ended.")
	b.preview(at, "it's/")
	b.sees("#put-back", "This command recreates 1,030 keys:")
	run("#put-back", 1030, 0)
	if _, err := os.Stat(m.DataDir + "/member/kvd/preview"); !os.IsNotExist(err) {
		t.Errorf("what the preview has built: %v", err)
	}
}

func TestPreviewAcceptsTheTimesOnItsScreen(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	b := newTab(t)
	target := "file://" + t.TempDir()
	m := &backedUp{member: start(t, "--backup="+target), target: target}
	m.awaitUpload()
	beforePut := float64(time.Now().UnixMilli()) / 1000
	m.put("key", "value")
	m.awaitUpload()
	b.await("the member's report of that upload", func() bool {
		return m.Metric(t, `kvd_backup_newest_timestamp_seconds{target="`+target+`"}`) >= beforePut
	})
	_, err := chromedp.Call(b.ctx, emulation.SetTimezoneOverride, emulation.SetTimezoneOverrideParams{TimezoneID: "Asia/Kolkata"})
	b.must(err)
	b.open(m.link())
	b.press("Backup")
	b.sees("#backups", "up to date, last verified", "Backed up to 2", "Verified up to 2")
	// The member keeps confirming that the backup is up to date, but an idle backup ends earlier.
	lastChecked := func() float64 { return m.Metric(t, `kvd_backup_last_timestamp_seconds{target="`+target+`"}`) }
	first := lastChecked()
	b.await("a later check of the backup", func() bool { return lastChecked() > first })
	b.open(m.link())
	b.press("Backup")
	b.preview("", "")
	b.sees("#backups", "Backed up to 2")
	shown := regexp.MustCompile(`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} UTC\+05:30`).FindAllString(b.text("main"), -1)
	if len(shown) != 4 {
		t.Fatalf("want the times of the backup, of the verification, and of both ends of the coverage: %s", b.text("main"))
	}
	for _, c := range []struct{ at, want string }{
		{shown[0], "At revision 2"},
		{strings.TrimSuffix(shown[0], " UTC+05:30"), "At revision 2"},
		{shown[1], "At revision "}, // The verification may precede the write.
		{shown[2], "At revision 1"},
		{shown[3], "At revision 2"},
		{"garbage", `Preview failed: --at: "garbage" is not a valid time; use a form such as 2026-12-18T14:03:00Z`},
	} {
		if b.preview(c.at, ""); !strings.HasPrefix(b.text("#preview"), c.want) {
			t.Errorf("%s: %s", c.at, b.text("#preview"))
		}
	}
	b.preview("2999-01-01 00:00", "")
	b.seesInWindow("#preview", "the backup does not cover that point in time")
}

func TestBackupOfAnUnreachableLeaderIsUnknown(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	target := "file://" + t.TempDir()
	c, members := startThree(t, func(_ *member, o *oracle.Options) {
		wrong := httptest.NewServer(http.NotFoundHandler())
		t.Cleanup(wrong.Close)
		o.Args = append(o.Args, "--backup="+target, "--backup-verify=false", "--advertise-client-urls="+wrong.URL)
	})
	b.await("the view of a follower", func() bool { // which an election may have made the leader
		leader := c.Leader()
		b.open(members[slices.IndexFunc(members, func(m *member) bool { return m.Member != leader })].link())
		b.press("Backup")
		b.await("the state of the backup", func() bool { return b.text("#backups") != "" })
		return strings.HasPrefix(b.text("#backups"), "The state of the backup is unknown")
	})
	b.seesInWindow("#backups", "The state of the backup is unknown")
}

func TestAdministratorsSeeWhoChangedAKeyOnRequest(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	b := newTab(t)
	m := startWithBucket(t)
	const key = "/app/it's"
	m.awaitUpload()
	m.put(key, "anonymous")
	m.enableUsers()
	m.kvctl("user add " + markup + ":secret")
	m.kvctl("user grant-role " + markup + " root")
	oracle.Kvctl(t).MustRun(t, "--endpoints="+m.ClientURL, "--user="+markup+":secret", "put", key, "hush")
	m.kvctl("del", key)
	lease := m.grant()
	m.kvctl("put --lease", lease, key, "leased")
	oracle.Kvctl(t).MustRun(t, "--endpoints="+m.ClientURL, "--user="+markup+":secret", "lease", "revoke", lease)
	m.kvctl("put other 1")
	m.kvctl("compaction 7")
	m.awaitUpload()

	b.open(m.link())
	b.openKey(key)
	b.sees("#authors", "Who changed this key")
	b.sees("#value code", "--backup-key-file=")
	b.mu.Lock()
	early := slices.ContainsFunc(b.requests, func(url string) bool { return strings.HasSuffix(url, "/api/authors") })
	b.mu.Unlock()
	if early {
		t.Error("the backup is read without a request")
	}
	b.checkBusy("Show times and users")
	b.seesInWindow("#authors", "unknown: authentication was disabled")
	got := regexp.MustCompile(`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC\S*`).ReplaceAllString(b.text("#authors tbody"), "TIME")
	got = strings.ReplaceAll(got, "between TIME and TIME", "TIME") // if the member was stalled
	want := "6 TIME " + markup + " deleted: its lease was revoked 5 TIME root created 4 TIME root deleted by a request " +
		"3 TIME " + markup + " changed 2 TIME unknown: authentication was disabled created"
	if got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	b.checkAccessible("authors")

	// This backup has neither a gap nor a recovery, so they are added to the member's response.
	b.eval(`(json => { Response.prototype.json = async function () {
		const response = await json.call(this);
		if (response.command && response.changes?.length) {
			const { time } = response.changes[0];
			response.changes.unshift({ change: 'gap', since: time, time, absent: true },
				{ change: 'deleted', cause: 'lease-ended', user_unknown: 'lease-ended', revision: '9', status: 'discarded', time, time_is_bound: true });
		}
		return response;
	}; })(Response.prototype.json)`)
	b.press("Show times and users")
	b.sees("#authors", "gap in the backup Changes in this period may be missing. The key did not exist afterward. 9 before 2",
		"unknown deleted: its lease expired or was revoked discarded by a recovery or restore")
	b.picture("authors-gap")

	b.openKey("/app/never")
	b.press("Show times and users")
	b.seesInWindow("#authors", "The backup has no change of this key.")
	root := m.caller().signedIn(`{"user":"root","password":"rootsecret"}`)
	root.gets("authors", `{"target":"file://`+t.TempDir()+`","key":"other"}`, 400, "could not parse")
	var response struct{ Command string }
	_, body := root.post("authors", `{"target":"`+m.target+`","key":"`+key+`"}`)
	testkit.Must(t, json.Unmarshal([]byte(body), &response))
	if strings.Contains(body, "value_base64") {
		t.Errorf("the response has values: %s", body)
	}
	testkit.Contains(t, testkit.Value(m.shell(response.Command))(t), markup)

	b.open(m.page)
	b.signIn("alice", "alicesecret")
	b.openKey(key)
	b.sees("h1", key)
	if b.eval(`document.querySelector('#authors')`) != "null" {
		t.Error("a user without the root role is offered the backup")
	}
}
