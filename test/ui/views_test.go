package ui

import (
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/chromedp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const markup = "<i>x"

// populate writes keys, two contenders for a lock, a user and a role, with HTML in their names. It
// returns the lease of the lock's holder.
func (m *member) populate() (holder string) {
	m.put("/app/config", `{"replicas":1}`)
	m.put("/app/config", `{"replicas":2,"owner":"<b>Payments</b>"}`)
	m.put("/app/ ", "named by a blank")
	m.putPod("/registry/pods/default/web-0000")
	holder = m.grant()
	for _, lease := range []string{holder, m.grant()} {
		id := testkit.Value(strconv.ParseInt(lease, 16, 64))(m.t)
		m.kvctl("put --lease", lease, fmt.Sprintf("/locks/%s/%x", markup, id), markup)
	}
	for _, line := range []string{"user add X:secret", "role add X", "user grant-role X X", "role grant-permission X --prefix read /X/", "role limit X watches=7"} {
		m.kvctl(strings.ReplaceAll(line, "X", markup))
	}
	return holder
}

// visitEveryView checks each view of a populated member. inspect is called with the name of each.
func (b *tab) visitEveryView(m *member, holder string, inspect func(view string)) {
	b.t.Helper()
	check := func(view string) {
		b.t.Helper()
		if got := b.eval(`document.querySelectorAll('main :is(b, i), main p.wrong').length`); got != "0" {
			b.t.Errorf("%s has markup from the data, or an error: %s", view, b.text("main"))
		}
		inspect(view)
	}
	b.open(m.link())
	b.sees("body", "healthy", "passed")
	b.press("Backup")
	b.sees("main", "no backup target")
	b.press("Usage")
	b.sees("#usage", "busiest caller first")
	b.search("/app/")
	b.sees("#keys", `\x20`, "config")
	check("folder")
	b.press("config")
	b.sees("#past", "Older versions have been compacted")
	for _, format := range [][2]string{{"YAML", "replicas: 2"}, {"Hex", "7b 22 72"}, {"JSON", `"replicas": 2`}} {
		b.press(format[0])
		b.sees("#value pre", format[1])
	}
	m.put("/app/config", `{"replicas":3}`)
	b.sees("#comparison", `- "replicas": 2`, `+ "replicas": 3`)
	check("changed")

	b.press("Search")
	b.enter("[name=text]", `WEB\x2d0000`+"\r") // A name may be typed with escapes.
	b.press("/registry/pods/default/web-0000")
	b.sees("#value", "kind: Pod", "belongs to Kubernetes")
	if strings.Contains(b.text("#value pre"), "managedFields") {
		b.t.Error("managedFields are shown at first")
	}
	b.press("Show managedFields")
	b.sees("#value pre", "managedFields:", "spec:")
	b.eval(`history.back()`)
	b.sees("#matches", "web-0000")
	b.eval(`document.querySelector('[name=scope]').value = 'values'`)
	b.enter("[name=text]", "<i>\r")
	b.sees("#matches", "/locks/"+markup, "2 matches")
	b.sees("#matches mark", "<i>")
	check("search")
	b.press("Leases")
	b.sees("#leases", holder+" 2 hours", "minutes /locks/"+markup)
	check("leases")
	b.press("Locks")
	b.sees("#locks", "/locks/"+markup+" holder "+holder, "waiter 1")
	check("locks")
	m.kvctl("put /locks/"+strings.TrimLeft(holder, "0"), "", "--lease", holder)
	b.sees("#locks", "/locks blocked by /locks/"+markup)
	m.put("/job/config", "data")
	m.kvctl("put /job/"+strings.TrimLeft(holder, "0"), "", "--lease", holder)
	b.sees("#locks", "/job blocked by /job/config none")
	b.press("Users and roles")
	b.sees("#access", "Authentication is disabled", markup+" "+markup, "watches=7", "read the prefix /"+markup+"/")
	check("access")
}

func TestEveryViewWorksOnACompactedStore(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, allowEdit)
	holder := m.populate()
	m.kvctl("compaction 7")
	m.caller().gets("key", `{"key":"/app/config","revision":"2"}`, 410, "kvctl get /app/config --backup TARGET --at 2")
	b.visitEveryView(m, holder, b.checkAccessible)
}

func TestEveryViewWorksOnARestoredStore(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	b := newTab(t)
	original, dir := start(t), t.TempDir()
	holder := original.populate()
	snapshot, data := filepath.Join(dir, "snapshot.db"), filepath.Join(dir, "data")
	original.kvctl("snapshot save", snapshot)
	original.Stop()
	m, peer := newMember(t), "http://"+testkit.FreeAddress(t)
	oracle.Kvd(t).MustRun(t, "snapshot", "restore", snapshot, "--data-dir="+data, "--name=m1", "--initial-cluster=m1="+peer, "--initial-advertise-peer-urls="+peer)
	m.Member = oracle.Start(t, oracle.Kvd(t), oracle.Options{DataDir: data, PeerURL: peer, Args: m.args(allowEdit)})
	b.visitEveryView(m, holder, func(string) {})

	// The restored revision has 13 digits. It is shown without separators, so that it can be typed into a command.
	status := testkit.Value(pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{}))(t)
	typeable := fmt.Sprintf("revision %d", status.Header.Revision)
	b.press("Cluster")
	b.sees(".title", typeable)
	if printed := m.kvctl("status"); !strings.Contains(printed, typeable) {
		t.Errorf("kvctl status prints %s", printed)
	}
}

func TestAnOpenTabFollowsChangesAndKeepsItsSession(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t, "--backup=file://"+t.TempDir())
	_, err := chromedp.Call(b.ctx, emulation.SetTimezoneOverride, emulation.SetTimezoneOverrideParams{TimezoneID: "Asia/Kolkata"})
	b.must(err)
	const key = "/a b&c#d"
	link := m.link()
	b.open(link)
	b.sees("#health", "UTC+05:30, as seen by m1")
	b.press("Keys")
	b.sees("#keys", "There are no keys")
	m.put(key, "first")
	b.press(key)
	b.sees("#value pre", "first")
	m.put(key, "second")
	b.sees("main", "This key changed while it was open", "+ second")
	m.kvctl("del", key)
	b.sees("#news", "This key was deleted at revision 4")
	keyLink := b.eval(`location.href`)

	b.eval(`window.before = document.querySelector('#visitor button'), location.href = %s`, link)
	b.await("the session after the used link", func() bool {
		return b.eval(`![before, null].includes(document.querySelector('#visitor button'))`) == "true"
	})
	b.openKey("/it's missing")
	b.sees("#value code", `kvctl get '/it'\''s missing' --backup file://`)
	b.press("Backup")
	b.await("a preview that fails for its time", func() bool {
		b.enter("[name=at]", "2020-01-02 03:04:05\r")
		b.sees("#preview", "Preview failed")
		return strings.Contains(b.text("#preview p"), "UTC+05:30")
	})

	other := newTab(t)
	other.await("the key in another tab", func() bool { // a stalled tab does not share its session in time
		other.open(keyLink)
		other.await("a view", func() bool { return other.text("h1") != "" })
		return other.text("h1") == key
	})
	other.sees("#value pre", "second")
}

func TestOtherUsersSeeOnlyTheirOwnLeasesLocksAndRoles(t *testing.T) {
	t.Parallel()
	m := start(t)
	hidden := m.populate()
	mine, shared, unused := m.grant(), m.grant(), m.grant()
	m.kvctl("put /app/lock/"+strings.TrimLeft(mine, "0")+" x --lease", mine)
	m.kvctl("put /app/shared x --lease", shared)
	m.kvctl("put /secret x --lease", shared)
	m.enableUsers()
	partial := "/partial/" + strings.TrimLeft(mine, "0")
	m.kvctl("put "+partial+" x --lease", mine)
	m.kvctl("role grant-permission app read", partial)
	alice := m.caller().signedIn(`{"user":"alice","password":"alicesecret"}`)
	for _, c := range [][3]string{
		{"leases", `{}`, mine},
		{"locks", `{"prefix":"/partial"}`, `"uncertain":true`},
		{"locks", `{}`, `"name":"/app/lock"`},
		{"access", `{}`, `{"name":"alice","roles":["app"]}`},
		{"search", `{"text":"x","scope":"values"}`, "/app/shared"},
		{"search", `{"text":"e"}`, "/app/shared"},
	} {
		status, response := alice.post(c[0], c[1])
		if status != 200 || !strings.Contains(response, c[2]) {
			t.Errorf("%s: %d %s", c[0], status, response)
		}
		for _, secret := range []string{hidden, shared, unused, "/secret", "/locks", "/registry", "root", "watches"} {
			if strings.Contains(response, secret) {
				t.Errorf("%s reveals %s: %s", c[0], secret, response)
			}
		}
	}
}

// surveyTTL is how long a member serves a survey from its cache, without querying the other members.
const surveyTTL = 2 * time.Second

func TestPollingAddsNothingToTheRaftLog(t *testing.T) {
	t.Parallel()
	_, members := startThree(t, func(*member, *oracle.Options) {})
	m := members[0]
	m.enableUsers()
	users := []caller{
		m.caller().signedIn(`{"user":"root","password":"rootsecret"}`),
		m.caller().signedIn(`{"user":"alice","password":"alicesecret"}`),
	}
	maintenance := pb.NewMaintenanceClient(m.dialSocket())
	index := func() uint64 { return testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t).RaftIndex }
	// The first round issues tokens, and an election can add entries to any round.
	testkit.Eventually(t, "a round of polling without a log entry", func() bool {
		time.Sleep(surveyTTL)
		before, healthy := index(), true
		for _, user := range users {
			_, response := user.post("cluster", `{}`)
			healthy = healthy && strings.Contains(response, `"verdict":"healthy"`)
			for _, view := range []string{"findings", "curves", "keys", "leases", "locks", "access"} {
				user.post(view, `{}`)
			}
		}
		return healthy && index() == before
	})
}

func TestPollingAddsNothingToTheAuditLog(t *testing.T) {
	t.Parallel()
	_, members := startThree(t, func(_ *member, o *oracle.Options) { o.Args = append(o.Args, "--audit-log=all") })
	m := members[0]
	m.kvctl("put /app/a 1 --lease", m.grant())
	m.enableUsers()
	users := []caller{
		m.caller().signedIn(`{"user":"root","password":"rootsecret"}`),
		m.caller().signedIn(`{"user":"alice","password":"alicesecret"}`),
	}
	records := func(text string) (n int) {
		for _, m := range members {
			n += strings.Count(m.Log(), text)
		}
		return n
	}
	testkit.Eventually(t, "a round of polling without an audit record", func() bool {
		time.Sleep(surveyTTL)
		before := records("code")
		for _, user := range users {
			for _, view := range []string{"cluster", "findings", "curves", "keys", "key", "changes", "leases", "locks", "access", "usage"} {
				user.post(view, `{"key":"/app/a"}`)
			}
		}
		return records("/Status") > 0 && records("code") == before
	})
	if records(`\"health\"`) > 0 {
		t.Errorf("the health checks have read a key:\n%s", m.Log())
	}
}

func TestAnExpiredTokenDoesNotMakeMembersLookDown(t *testing.T) {
	t.Parallel()
	_, members := startThree(t, func(_ *member, o *oracle.Options) { o.Args = append(o.Args, "--auth-token-ttl=10") })
	m := members[0]
	m.enableUsers()
	root := m.caller().signedIn(`{"user":"root","password":"rootsecret"}`)
	healthy := func() bool {
		_, response := root.post("cluster", `{}`)
		return strings.Contains(response, `"verdict":"healthy"`)
	}
	testkit.Eventually(t, "a healthy cluster", healthy)
	time.Sleep(13 * time.Second) // the token expires in real time, and only while it is unused
	testkit.Eventually(t, "a healthy cluster after the token has expired", healthy)
}
