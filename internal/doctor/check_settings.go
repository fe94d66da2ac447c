package doctor

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health/remedy"
)

// This file checks the members' settings, and that all members have the same member list.

// memberLists returns the member list of each voter that serves linearizable reads, and "" for
// other members. If the lists differ, it reads them again. If they changed between the two reads, a
// membership change is in progress, and it returns nil.
func (e *examination) memberLists(ctx context.Context, c *Client) map[uint64]string {
	read := func(m *Member) string {
		if read, tried := e.reads[m.GetID()]; m.GetIsLearner() || !tried || read.err != nil {
			return ""
		}
		return readMemberList(ctx, c, m)
	}
	lists := queryMembers(e.Cluster, read)
	if len(e.groupBy(func(m *Member) string { return lists[m.GetID()] })) > 1 && !maps.Equal(lists, queryMembers(e.Cluster, read)) {
		return nil
	}
	return lists
}

// readMemberList returns a member's member list as text. It returns "" on an error, which other
// checks report.
func readMemberList(ctx context.Context, c *Client, m *Member) string {
	client, err := c.Dial(m.Endpoint)
	if err != nil {
		return ""
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	list, err := client.MemberList(ctx)
	if err != nil {
		return ""
	}
	return formatMemberList(list.Members)
}

func formatMemberList(members []*pb.Member) string {
	var all []string
	for _, m := range members {
		text := fmt.Sprintf("%x=%s", m.GetID(), strings.Join(slices.Sorted(slices.Values(m.GetPeerURLs())), "+"))
		if m.GetIsLearner() {
			text += " (learner)"
		}
		all = append(all, text)
	}
	slices.Sort(all)
	return "[" + strings.Join(all, ", ") + "]"
}

func (e *examination) checkMemberLists(r *report) {
	if groups := e.groupBy(func(m *Member) string { return e.lists[m.GetID()] }); len(groups) > 1 {
		r.add(Problem, "the member lists differ: "+strings.Join(groups, "; "),
			"do not start or promote a member that is missing from a list, because the members that do not list it would exit",
			then, "Remove it through a member that lists it (", remedy.KvctlAt("URL", "member remove ID"),
			"), and set the same max-learners on all members",
			then, "If the lists still differ, replace each member in the minority: ", e.replacement())
	}
}

func (e *examination) checkSettings(r *report) {
	settings := map[uint64]map[string]string{}
	names := map[string]string{}
	for _, m := range e.up() {
		settings[m.GetID()] = m.settings()
		maps.Copy(names, settings[m.GetID()])
	}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if groups := e.groupBy(func(m *Member) string { return settings[m.GetID()][name] }); len(groups) > 1 {
			r.add(Warning, name+" differs between members: "+strings.Join(groups, "; "),
				"set the same "+name+" on all members, and restart the changed members one at a time")
		}
	}
	unreported := slices.IndexFunc(e.up(), func(m *Member) bool { return m.facts != nil && len(m.facts.Settings) == 0 })
	custom := slices.ContainsFunc(e.up(), func(m *Member) bool {
		n := settings[m.GetID()]["max-learners"]
		return n != "" && n != "1"
	})
	if unreported >= 0 && custom {
		r.add(Note, "max-learners is not the default, and "+e.up()[unreported].Label()+" does not report its value",
			"make sure that member has the same value; etcd exits when a new learner exceeds its own limit")
	}
}

// settings returns the settings that a member reports. etcd reports only the quota.
func (m *Member) settings() map[string]string {
	if m.facts != nil && len(m.facts.Settings) > 0 {
		return m.facts.Settings
	}
	if quota := m.Status.GetDbSizeQuota(); quota > 0 {
		return map[string]string{"quota-backend-bytes": strconv.FormatInt(quota, 10)}
	}
	return nil
}

// groupBy groups the members that are up by value, and returns "VALUE on NAME, NAME" for each
// group. It skips members whose value is "".
func (e *examination) groupBy(value func(*Member) string) (groups []string) {
	names := map[string][]string{}
	for _, m := range e.up() {
		if v := value(m); v != "" {
			names[v] = append(names[v], m.Label())
		}
	}
	for _, v := range slices.Sorted(maps.Keys(names)) {
		groups = append(groups, v+" on "+strings.Join(names[v], ", "))
	}
	return groups
}
