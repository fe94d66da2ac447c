package plan

import "slices"

// A recipe says how an action is used in plans.
type recipe struct {
	action  Action
	targets []Target
	// causes holds the events that the action often leads to. The next step may wait for one.
	causes []Event
	// needs reports whether the action makes sense in a cluster. nil means always.
	needs func(*Setup) bool
}

func recipes() []recipe {
	one := []Target{Any, Leader, Follower}
	some := []Target{Any, Leader, Follower, Minority, Majority, All}
	outage := []Event{Campaigned, Elected, Started, Snapshotted}
	stall := []Event{Campaigned, Elected, Resigned}
	replacement := []Event{Removed, Joined, Started, Snapshotted, Renamed, Promoted}
	hasCA := func(s *Setup) bool { return s.BuiltInCA }
	canMove := func(s *Setup) bool { return s.BuiltInCA || s.HostNames }
	return []recipe{
		{Kill, some, outage, nil},
		{Stop, some, outage, nil},
		{PowerCut, some, outage, nil},
		{Pause, some, stall, nil},
		{BusyCPU, some, nil, nil},
		{RandomDelays, []Target{Leader, All, All}, nil, nil},
		{IOErrors, some, outage, nil},
		{SlowDisk, some, stall, nil},
		{HungDisk, []Target{Leader, Leader, Follower, Any}, stall, nil},
		{HungDatabase, one, []Event{Stalled, Resigned}, func(s *Setup) bool { return s.WALDisk }},
		{FullDisk, some, outage, nil},
		{WipeDisk, one, replacement, nil},
		{WrongMTU, one, replacement, func(s *Setup) bool { return s.AutoRejoin }},
		{UnmountDisk, one, replacement, func(s *Setup) bool { return s.DataDisk }},
		{RollBack, one, outage, nil},
		{Clone, one, []Event{AddressFollowed}, hasCA},
		{LoseHost, one, []Event{Elected, Removed, Promoted}, nil},
		{Disaster, []Target{Majority}, nil, nil},
		{Isolate, append([]Target{LeaderSide}, some...), []Event{Campaigned, Elected, Snapshotted}, nil},
		{CutLinks, some, stall, nil},
		{Partition, one, stall, nil},
		{OneWayLinks, one, stall, nil},
		{LossyLinks, some, stall, nil},
		{NarrowLinks, some, nil, nil},
		{SlowLinks, some, stall, nil},
		{NoNewConnections, some, nil, nil},
		{DNSOutage, []Target{Any, All}, nil, func(s *Setup) bool { return s.HostNames }},
		{LateNetwork, some, outage, nil},
		{ChangeAddress, one, outage, canMove},
		{SwapAddresses, one, outage, canMove},
		{ClockJump, some, nil, nil},
		{Burst, []Target{Any, Leader, All, All}, nil, nil},
		{BulkLoad, one, nil, nil},
		{RollingReboot, []Target{All}, []Event{RestartLocked, Started}, nil},
		{ClusterRestart, one, []Event{RestartLocked, Started}, nil},
		{MoveLeader, []Target{Follower}, stall, nil},
		{MakeTieBreaker, one, nil, func(s *Setup) bool { return s.Spares > 0 && s.Voters >= 3 && s.Priorities == nil }},
		{Defragment, one, []Event{Renamed}, nil},
		{RotateCA, one, []Event{Renamed}, hasCA},
		{AddMember, one, replacement, nil},
		{RemoveMember, one, []Event{Removed}, nil},
		{ReplaceMember, one, replacement, nil},
		{Recover, one, []Event{Recovered}, nil},
		{Restore, one, []Event{Recovered}, func(s *Setup) bool { return s.Backup }},
		{RecoverTooLate, one, []Event{Started}, nil},
	}
}

// isCommand reports whether the operator types a single command, and so can make a slip.
func (r recipe) isCommand() bool {
	commands := []Action{
		ClusterRestart, MoveLeader, Defragment, RotateCA, AddMember, RemoveMember, ReplaceMember, Recover, Restore,
	}
	return slices.Contains(commands, r.action)
}

func recipeOf(action Action) recipe {
	all := recipes()
	return all[slices.IndexFunc(all, func(r recipe) bool { return r.action == action })]
}

// on returns the recipe of an action with other targets.
func on(action Action, targets ...Target) recipe {
	r := recipeOf(action)
	r.targets = targets
	return r
}

// reactions returns the faults that are most likely to hurt in the middle of an event: the loss of
// the member concerned, of the leader, of all members that the cluster can spare, or of all power.
func reactions() []recipe {
	return []recipe{
		on(PowerCut, Subject), on(HungDisk, Subject), on(HungDisk, Leader), on(LoseHost, Subject),
		on(PowerCut, Leader), on(Isolate, Leader),
		on(PowerCut, Minority), on(Isolate, Minority),
		on(PowerCut, All), on(PowerCut, All),
	}
}
