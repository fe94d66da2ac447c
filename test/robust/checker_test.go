package robust

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

const (
	porcupineTimeout   = 3 * time.Minute // for each group
	maxViolationsShown = 10              // of each kind
)

// A loadHistory is everything that the clients of a cluster observed from one revision on. It is the input of the
// checks.
type loadHistory struct {
	From, Last int64 // the first and the last revision that the load wrote
	Begin      [groups][keysPerGroup]keyState
	Calls      []*call
	Changes    map[int64][]change // as received by the watcher of all members
	Leases     []*heldLease       `json:",omitempty"`
	Lapsed     map[string]time.Duration
}

// A state is the content of a group's keys at a revision.
type state struct {
	Revision int64
	Keys     [keysPerGroup]keyState
}

// step applies a call to the state. It also describes any way in which the call's response contradicts the state.
func (s state) step(c *call) (then state, fault string) {
	if c.If != nil && c.Succeeded != (s.Keys[c.If.Key].Mod == c.If.Mod) {
		return s, fmt.Sprintf("compared %d with %d and said %t", s.Keys[c.If.Key].Mod, c.If.Mod, c.Succeeded)
	}
	then = s
	changes, gets, deletes := false, 0, 0
	for _, a := range c.takenBranch() {
		switch a.Do {
		case "put":
			was := then.Keys[a.Key]
			if was.Version == 0 {
				was.Create = c.Revision
			}
			then.Keys[a.Key] = keyState{Value: a.Value, Create: was.Create, Mod: c.Revision, Version: was.Version + 1}
			changes = true
		case "delete":
			gone := int64(0)
			if then.Keys[a.Key].Version > 0 {
				then.Keys[a.Key], gone, changes = keyState{}, 1, true
			}
			if deletes < len(c.Deleted) && c.Deleted[deletes] != gone && c.hasResponse() {
				return s, fmt.Sprintf("deleted %d, not %d", gone, c.Deleted[deletes])
			}
			deletes++
		default:
			if c.hasResponse() {
				if fault := then.checkGet(a.Key, c.Got[gets]); fault != "" {
					return s, fault
				}
			}
			gets++
		}
	}
	if c.Revision < s.Revision || changes && c.Revision == s.Revision {
		return s, fmt.Sprintf("done at %d after %d", c.Revision, s.Revision)
	}
	then.Revision = c.Revision
	return then, ""
}

// checkGet describes how the response to a get differs from the state, or returns "".
func (s state) checkGet(key int, got [keysPerGroup]keyState) string {
	for i := range s.Keys {
		if (key == wholeGroup || key == i) && s.Keys[i] != got[i] {
			return fmt.Sprintf("key %d was %+v, got %+v", i, s.Keys[i], got[i])
		}
	}
	return ""
}

// model returns porcupine's model of a group.
func model(begin state) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return begin },
		Step: func(s, in, _ any) (bool, any) {
			then, fault := s.(state).step(in.(*call))
			return fault == "", then
		},
		DescribeOperation: func(in, _ any) string { return in.(*call).String() },
		DescribeState: func(s any) string {
			at := s.(state)
			text := fmt.Sprintf("%d:", at.Revision)
			for _, k := range at.Keys {
				text += fmt.Sprintf(" %s@%d", k.Value, k.Mod)
			}
			return text
		},
	}
}

// String describes the call in one line.
func (c *call) String() string {
	var text strings.Builder
	fmt.Fprintf(&text, "c%d m%d g%d", c.Client, c.Member, c.Group)
	if c.Serializable {
		text.WriteString(" serializable")
	}
	if c.If != nil {
		fmt.Fprintf(&text, " if %d@%d: %t", c.If.Key, c.If.Mod, c.Succeeded)
	}
	for _, a := range c.takenBranch() {
		fmt.Fprintf(&text, " %s %d %s", a.Do, a.Key, a.Value)
	}
	for _, got := range c.Got {
		text.WriteString(" [")
		for _, k := range got {
			fmt.Fprintf(&text, " %s@%d", k.Value, k.Mod)
		}
		text.WriteString(" ]")
	}
	fmt.Fprintf(&text, " at %d, %s to ", c.Revision, c.Start)
	if c.hasResponse() {
		fmt.Fprint(&text, c.End)
	} else {
		text.WriteString("?")
	}
	return text.String()
}

// violations runs all checks except porcupine's. It first resolves the calls without a response, so that afterward
// Calls contains only calls that took effect.
func (h *loadHistory) violations() (faults []string) {
	faults = append(faults, h.checkContiguous()...)
	faults = append(faults, h.resolveIndeterminate()...)
	faults = append(faults, h.checkWrites()...)
	faults = append(faults, h.checkRealTimeOrder()...)
	faults = append(faults, h.checkResponses()...)
	return append(faults, h.checkLeases()...)
}

// checkContiguous checks that the watch has delivered every revision.
func (h *loadHistory) checkContiguous() (faults []string) {
	for at := h.From; at <= h.Last; at++ {
		if len(h.Changes[at]) == 0 {
			faults = append(faults, fmt.Sprintf("revision %d was not delivered", at))
		}
	}
	return truncateViolations(faults)
}

// resolveIndeterminate uses the watch events to decide which of the calls without a response took effect, and drops
// the others. Each value is written by one call, so a revision with puts identifies its call. A revision with only
// a delete may belong to any delete of that key that began before it, and the choice does not matter.
func (h *loadHistory) resolveIndeterminate() (faults []string) {
	made := map[string]int64{}    // value to revision
	orphans := map[int64]change{} // revisions of a single delete that was not acknowledged
	for at, changes := range h.Changes {
		for _, one := range changes {
			if _, _, ours := parseKey([]byte(one.Key)); !ours {
				continue
			}
			if one.Delete {
				orphans[at] = one
				continue
			}
			if was, twice := made[one.Value]; twice {
				faults = append(faults, fmt.Sprintf("%s was put twice, at %d and %d", one.Value, was, at))
			}
			made[one.Value] = at
		}
		if len(changes) != 1 {
			delete(orphans, at)
		}
	}
	var known, deletes []*call
	for _, c := range h.Calls {
		switch {
		case c.hasResponse():
			if len(c.changes(h.Changes[c.Revision])) > 0 {
				delete(orphans, c.Revision)
			}
			known = append(known, c)
		case len(c.Then) == 1 && c.Then[0].Do == "delete":
			deletes = append(deletes, c)
		default:
			if c.resolveFromValues(made) {
				known = append(known, c)
			}
		}
	}
	after := minRevisions(known, deletes)
	revisions := make([]int64, 0, len(orphans))
	for at := range orphans {
		revisions = append(revisions, at)
	}
	slices.Sort(revisions)
	for _, at := range revisions {
		for i, c := range deletes {
			if c != nil && keyOf(c.Group, c.Then[0].Key) == orphans[at].Key && after[i] < at {
				c.Revision, c.Deleted, deletes[i] = at, []int64{1}, nil
				known = append(known, c)
				break
			}
		}
	}
	h.Calls = known
	return faults
}

// resolveFromValues sets the revision and the branch of a call if one of its values was written, and reports
// whether it did.
func (c *call) resolveFromValues(made map[string]int64) bool {
	for _, branch := range []bool{true, false} {
		c.Succeeded = branch
		for _, one := range c.takenBranch() {
			if at, ok := made[one.Value]; one.Do == "put" && ok {
				c.Revision = at
				return true
			}
		}
	}
	return false
}

// minRevisions returns, for each call, the highest revision that any client had received before the call began.
func minRevisions(completed, calls []*call) []int64 {
	ended := slices.Clone(completed)
	slices.SortFunc(ended, func(a, b *call) int { return cmp.Compare(a.End, b.End) })
	order := make([]int, len(calls))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int { return cmp.Compare(calls[a].Start, calls[b].Start) })
	floor, at, result := int64(0), 0, make([]int64, len(calls))
	for _, i := range order {
		for at < len(ended) && ended[at].End < calls[i].Start {
			floor = max(floor, ended[at].Revision)
			at++
		}
		result[i] = floor
	}
	return result
}

// checkWrites checks that every acknowledged write has its own revision with exactly its changes, and that no other
// revision changes the groups.
func (h *loadHistory) checkWrites() (faults []string) {
	authors := map[int64]*call{}
	for _, c := range h.Calls {
		changes := c.changes(h.Changes[c.Revision])
		if len(changes) == 0 {
			continue
		}
		if other := authors[c.Revision]; other != nil {
			faults = append(faults, fmt.Sprintf("one revision for two: %s; %s", c, other))
		}
		authors[c.Revision] = c
		if !slices.Equal(changes, h.Changes[c.Revision]) {
			faults = append(faults, fmt.Sprintf("lost or altered: %s; the watch said %v", c, h.Changes[c.Revision]))
		}
	}
	for at, changes := range h.Changes {
		_, _, ours := parseKey([]byte(changes[0].Key))
		if ours && authors[at] == nil {
			faults = append(faults, fmt.Sprintf("no client requested revision %d, %v", at, changes))
		}
	}
	return truncateViolations(faults)
}

// changes returns the changes that a call made, in order. Whether a delete found its key is taken from the response
// or, if there is none, from the watch.
func (c *call) changes(watched []change) (changes []change) {
	deletes := 0
	for _, a := range c.takenBranch() {
		if a.Do == "get" {
			continue
		}
		one := change{Key: keyOf(c.Group, a.Key), Value: a.Value, Delete: a.Do == "delete"}
		if one.Delete {
			found := slices.Contains(watched, one)
			if deletes < len(c.Deleted) {
				found = c.Deleted[deletes] > 0
			}
			deletes++
			if !found {
				continue
			}
		}
		changes = append(changes, one)
	}
	return changes
}

// checkRealTimeOrder checks that revisions follow real time: a linearizable call is not older than what any client had
// received when it began, and a member's revision does not decrease.
func (h *loadHistory) checkRealTimeOrder() (faults []string) {
	byIncarnation := map[[2]int][]*call{}
	var strict []*call
	for _, c := range h.Calls {
		if !c.Serializable {
			strict = append(strict, c)
		}
		if c.hasResponse() {
			byIncarnation[[2]int{c.Member, c.Incarnation}] = append(byIncarnation[[2]int{c.Member, c.Incarnation}], c)
		}
	}
	for i, floor := range minRevisions(strict, strict) {
		if c := strict[i]; c.Revision < floor || c.Revision == floor && len(c.changes(h.Changes[c.Revision])) > 0 {
			faults = append(faults, fmt.Sprintf("stale: revision %d was seen before %s", floor, c))
		}
	}
	for _, calls := range byIncarnation {
		for i, floor := range minRevisions(calls, calls) {
			if c := calls[i]; c.Revision < floor {
				faults = append(faults, fmt.Sprintf("the member went back: it was at %d before %s", floor, c))
			}
		}
	}
	return truncateViolations(faults)
}

// checkResponses replays the changes, and compares every response, linearizable or not, with the state at its
// revision.
func (h *loadHistory) checkResponses() (faults []string) {
	states := h.states()
	for _, c := range h.Calls {
		at := c.Revision
		if len(c.changes(h.Changes[at])) > 0 {
			at--
		}
		past := states[c.Group]
		i, _ := slices.BinarySearchFunc(past, at+1, func(s state, at int64) int { return cmp.Compare(s.Revision, at) })
		if i == 0 {
			faults = append(faults, fmt.Sprintf("older than the history: %s", c))
			continue
		}
		if _, fault := past[i-1].step(c); fault != "" {
			faults = append(faults, fmt.Sprintf("%s: %s", c, fault))
		}
	}
	return truncateViolations(faults)
}

// states returns the state of each group after each of its changes.
func (h *loadHistory) states() (states [groups][]state) {
	for i := range states {
		states[i] = []state{{h.From - 1, h.Begin[i]}}
	}
	for at := h.From; at <= h.Last; at++ {
		for _, one := range h.Changes[at] {
			group, i, ours := parseKey([]byte(one.Key))
			if !ours {
				continue
			}
			last := states[group][len(states[group])-1]
			kv := keyState{}
			if !one.Delete {
				kv = last.Keys[i]
				if kv.Version == 0 {
					kv.Create = at
				}
				kv = keyState{one.Value, kv.Create, at, kv.Version + 1}
			}
			last.Revision, last.Keys[i] = at, kv
			states[group] = append(states[group], last)
		}
	}
	return states
}

// checkLeases checks that no lease expired early.
func (h *loadHistory) checkLeases() (faults []string) {
	for _, one := range h.Leases {
		if one.Lost != "" {
			faults = append(faults, fmt.Sprintf("lease %d lived at least to %s, but was %s", one.ID, one.Until, one.Lost))
		}
		if at, ok := h.Lapsed[one.Key]; ok && at < one.Until {
			faults = append(faults, fmt.Sprintf("lease %d lived at least to %s, but its key was gone at %s", one.ID, one.Until, at))
		}
	}
	return truncateViolations(faults)
}

// truncateViolations keeps the first few violations, and replaces the rest with their number.
func truncateViolations(faults []string) []string {
	if len(faults) > maxViolationsShown {
		return append(faults[:maxViolationsShown:maxViolationsShown], fmt.Sprintf("and %d more", len(faults)-maxViolationsShown))
	}
	return faults
}

// checkLinearizable checks each group with porcupine. It saves a visualization of each failure in a file whose name
// begins with path.
func (h *loadHistory) checkLinearizable(path string) (faults []string) {
	var histories [groups][]porcupine.Operation
	for _, c := range h.Calls {
		if !c.Serializable {
			histories[c.Group] = append(histories[c.Group], porcupine.Operation{
				ClientId: c.Client, Input: c, Call: int64(c.Start), Return: int64(c.End),
			})
		}
	}
	for group, history := range histories {
		m := model(state{h.From - 1, h.Begin[group]})
		result, info := porcupine.CheckOperationsVerbose(m, history, porcupineTimeout)
		if result == porcupine.Ok {
			continue
		}
		picture := fmt.Sprintf("%s-group%d.html", path, group)
		if err := porcupine.VisualizePath(m, info, picture); err != nil {
			picture = err.Error()
		}
		faults = append(faults, fmt.Sprintf("group %d: %d calls: linearizable: %s; see %s", group, len(history), result, picture))
	}
	return faults
}

// checkHistory fails the test for each violation in the load's history.
func (l *load) checkHistory(last int64) {
	l.t.Helper()
	for _, violation := range l.violations(last) {
		l.t.Error(violation)
	}
}

// violations checks the load's history, and keeps it in a file if a check fails.
func (l *load) violations(last int64) []string {
	l.t.Helper()
	reference := l.observers[0]
	a := &loadHistory{From: reference.from, Last: last, Begin: l.before, Changes: reference.changes, Lapsed: map[string]time.Duration{}}
	for _, c := range l.clients {
		a.Calls = append(a.Calls, c.calls...)
	}
	for _, one := range l.leaseHolders {
		a.Leases = append(a.Leases, one.leases...)
	}
	var faults []string
	for i, o := range l.observers {
		faults = append(faults, o.compare(reference, i, last)...)
		for at, heard := range o.leaseDeletedAt {
			for _, one := range o.changes[at] {
				if was, ok := a.Lapsed[one.Key]; !ok || heard < was {
					a.Lapsed[one.Key] = heard
				}
			}
		}
	}
	asked := len(a.Calls)
	path := l.saveHistory(a) // before the checks modify it
	faults = append(faults, a.violations()...)
	faults = append(faults, a.checkLinearizable(path)...)
	if len(faults) > 0 || l.t.Failed() {
		l.t.Logf("the history is in %s.json", path)
	} else {
		os.Remove(path + ".json")
	}
	l.t.Logf("%s: %d calls of which %d were done, %d revisions, %d leases, %s",
		l.now().Round(time.Millisecond), asked, len(a.Calls), last-a.From+1, len(a.Leases), l.watchSummary())
	return faults
}

// watchSummary describes how many streams the observers needed.
func (l *load) watchSummary() string {
	streams := 0
	for _, o := range l.observers {
		streams += o.streams
	}
	return fmt.Sprintf("%d watches of %d observers", streams, len(l.observers))
}

// saveHistory writes a history to the module's cache, and returns the path without its extension.
func (l *load) saveHistory(a *loadHistory) string {
	name := strings.ReplaceAll(fmt.Sprintf("%s-%d", l.t.Name(), l.seed), "/", "-")
	path := filepath.Join("..", ".cache", "robust", name)
	text, err := json.Marshal(a)
	if err == nil {
		err = os.MkdirAll(filepath.Dir(path), 0o755)
	}
	if err == nil {
		err = os.WriteFile(path+".json", text, 0o644)
	}
	if err != nil {
		l.t.Error(err)
	}
	return path
}

// compare checks that an observer has received the same events as another.
func (o *observer) compare(reference *observer, number int, last int64) (faults []string) {
	for _, fault := range o.faults {
		faults = append(faults, fmt.Sprintf("observer %d: %s", number, fault))
	}
	if o.next <= last {
		faults = append(faults, fmt.Sprintf("observer %d received revisions only up to %d of %d", number, o.next-1, last))
	}
	if o.missed > o.load.mayMiss {
		faults = append(faults, fmt.Sprintf("observer %d: %d revisions were compacted before it received them", number, o.missed))
	}
	for at, changes := range o.changes {
		if at <= last && !slices.Equal(changes, reference.changes[at]) {
			faults = append(faults, fmt.Sprintf("observer %d: revision %d is %v, and was %v elsewhere", number, at, changes, reference.changes[at]))
		}
	}
	return truncateViolations(faults)
}
