package ui

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// says waits until the page has the sentence of "kvctl status", and that begins as wanted.
func (b *tab) says(m *member, beginning string, flags ...string) {
	b.t.Helper()
	b.sees("#health", beginning)
	b.await("the sentence of kvctl status", func() bool {
		var status struct{ Health string }
		args := append([]string{"--endpoints=" + m.socket, "status", "-w", "json", "--command-timeout=2s"}, flags...)
		printed, _ := oracle.Kvctl(b.t).Run(b.t, args...) // It fails without quorum.
		json.Unmarshal([]byte(printed), &status)
		return strings.HasPrefix(status.Health, beginning) && strings.HasPrefix(b.text("#health"), status.Health+" Leader, connected members and alarms unchanged since 2")
	})
}

func TestUIFollowsAClusterThatLosesQuorum(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	_, members := startThree(t, func(*member, *oracle.Options) {})
	m := members[0]
	m.kvctl("put /app/leased v --lease", strings.Fields(m.kvctl("lease grant 3600"))[1])
	m.enableUsers()
	const root = "--user=root:rootsecret"

	b.open(m.link()) // as the Unix user, which has no token for the other members
	b.says(m, "healthy", root)
	b.sees("#visitor", "root on m1")
	b.sees("#members", " leader Version kvd ", "follower", "Lag none", " of 2.1 GB", members[2].Address())
	b.sees("#curves", "Writes per second", "Reads per second", "Put latency, p99", "Sync latency, p99", "Space in use", "Leader changes")
	b.await("a curve that is drawn", func() bool { return b.eval(`document.querySelector('#curves .line').getAttribute('d')`) != "" })
	b.sees("#curves figure:nth-child(3) .y", "B 0 B")
	b.eval(`(e => e.dispatchEvent(new PointerEvent('pointermove', { clientX: e.getBoundingClientRect().right })))(document.querySelector('#curves .area'))`)
	b.sees("#curves .tip:not([hidden])", " at ", "UTC")
	b.eval(`document.querySelectorAll('#curves .area')[2].focus()`)
	b.sees("#curves .tip:not([hidden])", "B at ")
	b.eval(`document.querySelector('#findings details').open = true`)
	b.await("the data of all three", func() bool {
		b.press("Compare the members' data")
		b.await("an answer", func() bool { return !strings.HasPrefix(b.text("#compared"), "Hashing the data") })
		return strings.Contains(b.text("#compared"), "ok data: 3 members have identical data")
	})
	b.checkAccessible("cluster")
	b.checkBusy("Compare the members' data")
	b.sees("#compared", "data: ")

	members[2].Kill()
	b.says(m, "DEGRADED", root)
	b.sees("#health .warn", "DEGRADED")
	b.sees("#members", "m3 down", "Error connection refused")
	var findings []struct{ Check, Found, Remedy string }
	printed, _ := oracle.Kvctl(t).Run(t, "doctor", "-w", "json", root, "--endpoints="+m.socket)
	if json.Unmarshal([]byte(printed), &findings); len(findings) == 0 || findings[0].Check != "members" || findings[0].Remedy == "" {
		t.Fatalf("doctor: %s", printed)
	}
	b.sees("#findings", findings[0].Found, strings.ReplaceAll(findings[0].Remedy[1:], "`", "")) // The first letter is capitalized.
	b.await("a command that is copied", func() bool {
		b.press("Copy")
		return b.eval(`getSelection().toString() === document.querySelector('#findings .command code').textContent`) == "true"
	})

	if got := b.text("#findings .command code"); !strings.Contains(b.text("#findings"), "kvd member rejoin") || strings.Contains(got, "member") {
		t.Errorf("a command that changes the cluster is not named, or can be copied with a click: %s", got)
	}
	b.picture("degraded")
	b.press("Keys")
	if b.eval(`document.querySelector('#health').offsetHeight > 1 && !document.querySelector('#state a')`) != "true" {
		t.Error("the list of keys hides that the cluster is degraded")
	}
	b.press("Cluster")

	members[1].Kill()
	b.says(m, "NO QUORUM")
	b.sees("#health .wrong", "NO QUORUM")
	b.sees("#members", "m1 leaderless", "Waiting for a leader")
	if found := b.text("#findings"); strings.Contains(found, "one more failure loses quorum") {
		t.Errorf("findings from before contradict the sentence: %s", found)
	}
	b.sees("#findings", "m2 at ")
	b.checkAccessible("lost")
	b.press("Sign out")
	b.sees("main", "Your session has ended")
	b.open(m.page)
	b.signIn("alice", "alicesecret")
	b.sees("#health", "NO QUORUM")
	b.open(m.link())
	b.search("/app/")
	b.press("leased")
	b.sees("#value", "TTL 60 minutes; the remaining time is unknown without a leader")
	b.sees("#value pre", "v")

	m.Kill()
	b.sees("#health", "The member does not respond at this address", "kvctl ui")
}

// No token can go through the log then, and the others would be taken for down.
func TestMemberWithoutQuorumQueriesPeersAsTheUIUser(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "key")
	os.WriteFile(key, []byte(strings.Repeat("k", 32)), 0o600)
	for kind, tokens := range map[string]string{"simple": "simple", "jwt": "jwt,sign-method=HS256,priv-key=" + key} {
		t.Run(kind, func(t *testing.T) {
			m := newMember(t)
			c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{
				Size: 4, Args: []string{"--auth-token=" + tokens},
				Member: func(i int, o *oracle.Options) {
					if i == 0 {
						o.Args = append(o.Args, m.args()...)
					}
				},
			})
			m.Member = c.Members[0]
			c.WaitPublished(c.Members[1])
			m.kvctl("put /one 1")
			m.enableUsers()
			m.kvctl("get /one --user=alice:alicesecret") // from the first login on there is a key for simple tokens
			testkit.Eventually(t, "the second member knows as much", func() bool {
				_, err := oracle.Kvctl(t).Run(t, "get", "/one", "--user=alice:alicesecret", "--endpoints="+c.Members[1].ClientURL)
				return err == nil
			})
			m.kvctl("put /one 2")
			c.Members[2].Kill()
			c.Members[3].Kill()
			m.Stop()
			m.Relaunch()
			testkit.Eventually(t, "a link", func() bool {
				_, err := oracle.Kvctl(t).Run(t, "ui", "--endpoints="+m.socket)
				return err == nil
			})
			alice := m.caller().signedIn(`{"user":"alice","password":"alicesecret"}`)
			alice.gets("key", `{"key":"/one"}`, 200, `"text":"2"`)
			testkit.Eventually(t, "two answer", func() bool {
				_, answer := alice.post("cluster", `{}`)
				return strings.Contains(answer, `"NO QUORUM","detail":": 2 of 4`)
			})
		})
	}
}

func TestEtcdMembersAndLearnersAreLabeled(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Etcd(t)}, oracle.ClusterOptions{Size: 1})
	m := newMember(t)
	m.Member = c.AddMember(oracle.Kvd(t), oracle.Options{Learner: true, Args: m.args()})
	c.WaitPublished(m.Member)
	b := newTab(t)
	b.open(m.link())
	b.sees("#members", "m1 leader Version etcd "+oracle.Version, "m2 learner Version kvd ", "Waiting for promotion")
	// No mechanism reports anything in this cluster, so a notice is added to the member's responses.
	b.eval(`(json => { Response.prototype.json = async function () {
		const response = await json.call(this);
		if (response.members) response.members[1].notices = [{ mechanism: 'autopilot', state: 'blocked', text: 'there is no spare' }];
		return response;
	}; })(Response.prototype.json)`)
	b.sees("#members .notices", "autopilot blocked there is no spare")
	b.sees("#members .notices .wrong", "blocked")
	b.picture("notices")
	b.press("Keys")
	b.sees("#keys", "There are no keys.")
}

func TestUsersDoNotWaitForEachOtherAndATimeoutIsNotAStop(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	b := newTab(t)
	c, members := startThree(t, func(*member, *oracle.Options) {})
	m := members[0]
	m.enableUsers()
	users := make([]caller, 5)
	for i := range users {
		m.kvctl(fmt.Sprintf("user add user%d:secret", i))
		users[i] = m.caller().signedIn(fmt.Sprintf(`{"user":"user%d","password":"secret"}`, i))
	}
	b.open(m.link())
	b.sees("#health", "healthy")
	c.Pause(1)
	c.Pause(2)
	b.seesInWindow("#health", "NO QUORUM")

	took := make([]time.Duration, len(users))
	var asking sync.WaitGroup
	began := time.Now()
	for i, user := range users {
		asking.Go(func() {
			user.gets("cluster", `{}`, 200, "NO QUORUM")
			took[i] = time.Since(began)
		})
	}
	asking.Wait()
	// Each survey waits for the same timeouts. In a queue, the last would take five times as long as the first.
	if slices.Max(took) > 3*slices.Min(took) {
		t.Errorf("the surveys took %v", took)
	}

	b.eval(`AbortSignal.timeout = AbortSignal.timeout.bind(AbortSignal, 100)`) // the surveys now take longer than the browser waits
	b.seesInWindow("#health", "The member has not responded within 30 seconds. It may be busy or unreachable.")
	for _, m := range members {
		m.Kill()
	}
}

// TestScreenshotForREADME takes the screenshot for the README.
func TestScreenshotForREADME(t *testing.T) {
	if os.Getenv("KVD_TEST_PICTURES") == "" {
		testkit.SkipExpected(t, "it runs if KVD_TEST_PICTURES names a directory")
	}
	b := newTab(t)
	m := start(t, allowEdit)
	const value = `{"service":"checkout","image":"shop/checkout:%s","replicas":%d,"limits":{"cpu":0.5,"memory":"512Mi"},"canary":false}`
	for i, version := range []string{"2.13.0", "2.14.0", "2.14.1"} {
		m.put("/shop/production/checkout", fmt.Sprintf(value, version, 3+i))
	}
	b.do(chromedp.EmulateViewport(1360, 800))
	b.open(m.link())
	b.sees("#state", "healthy")
	b.openKey("/shop/production/checkout")
	b.sees("#comparison mark", "5")
	height := testkit.Value(strconv.ParseInt(b.eval(`document.documentElement.scrollHeight`), 10, 64))(t)
	b.do(chromedp.EmulateViewport(1360, height)) // the sidebar is as high as the window
	b.picture("ui")
}
