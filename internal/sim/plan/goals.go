package plan

import "strings"

// Goals returns everything that a range of seeds must reach: all checks, actions, events and pairs.
func Goals() []string {
	goals := []string{
		CheckedWrites, CheckedReads, CheckedStates, CheckedEvents, CheckedLeases, CheckedSnapshots, CheckedAnonymous,
		CheckedTokens, CheckedBalanced, CheckedLocks, CheckedBackups, CheckedRestores, CheckedStops,
		CheckedVotes, CheckedProgress, CheckedSplits, CheckedRecoveries, CheckedRollbacks,
		CheckedMessages, CheckedRenames, CheckedIOErrors, CheckedReadIndexes,
		CheckedModel, CheckedPromises, CheckedServices, CheckedJSON, CheckedRoles, CheckedVerdicts,
		CheckedEager, CheckedEagerTerms, CheckedRevisions, CheckedExits, CheckedExpiries,
	}
	for _, r := range recipes() {
		goals = append(goals, string(r.action))
	}
	for _, event := range Events() {
		goals = append(goals, string(event))
	}
	for _, pair := range pairs() {
		goals = append(goals, Pair(pair[0], pair[1]))
	}
	return goals
}

// storedGoals returns the checks that random plans reach too rarely or not at all. Only stored plans must reach them.
func storedGoals() []string {
	return []string{CheckedAgainstEtcd, CheckedWorking, CheckedLeftBehind, CheckedDismissals}
}

// AimsAt reports whether a plan has a good chance to reach a goal.
func (p *Plan) AimsAt(goal string) bool {
	switch goal {
	case CheckedRestores, CheckedBackups:
		return p.Focus == string(Restore)
	case CheckedRollbacks:
		return p.Focus == string(RollBack)
	case CheckedIOErrors:
		return p.Focus == string(IOErrors)
	case CheckedStops:
		return p.Focus == string(RollingReboot)
	case CheckedExpiries:
		return p.Focus == string(RecoverTooLate)
	case CheckedSplits, CheckedRecoveries, CheckedRevisions, CheckedExits:
		return strings.Contains(p.Focus, string(Recovered))
	}
	return strings.Contains(p.Focus, goal)
}

func pairs() [][]Event {
	var all [][]Event
	for i, a := range Mechanisms() {
		for _, b := range Mechanisms()[:i] {
			all = append(all, []Event{a, b})
		}
	}
	return all
}
