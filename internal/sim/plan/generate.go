package plan

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"time"
)

type generator struct {
	*rand.Rand
	Setup   Setup
	steps   []*Step
	recipes []recipe      // those that this plan draws from
	warmUp  time.Duration // precedes the first step
}

// Generate returns the plan for a seed.
//
// Each plan leaves most features out and uses only a few kinds of faults, which is called swarm
// testing. If every plan used everything, the same frequent faults would dominate all runs.
//
// So that a short range of seeds reaches everything, each plan also has a focus, and consecutive
// seeds take the possible ones in turn: a pair of mechanisms that act at about the same time, an
// event that faults interrupt, or an action.
func Generate(seed uint64) Plan {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
	g.chooseSetup()
	var focus string
	randomSteps := g.IntN(4)
	switch turn := int(seed / 3 % math.MaxInt32); seed % 3 {
	case 0:
		pair := pairs()[turn%len(pairs())]
		focus = Pair(pair[0], pair[1])
		g.focusOnMechanisms(pair)
		randomSteps = pick(g, 0, 0, 1, 2)
	case 1:
		events := []Event{Elected, Stalled, Resigned, Checkpointed, Snapshotted, Renamed, Joined}
		event := events[turn%len(events)]
		focus = string(event)
		g.focusOnEvent(event)
	default:
		r := recipes()[turn%len(recipes())]
		focus = string(r.action)
		g.focusOnAction(r)
		randomSteps = 2 + g.IntN(10)
	}
	g.addRandomSteps(randomSteps)
	return g.plan(seed, focus)
}

func (g *generator) addRandomSteps(count int) {
	at := g.warmUp + g.duration(time.Second, 20*time.Second)
	for range count {
		g.addWithConsequence(pick(g, g.recipes...), at)
		at += g.duration(100*time.Millisecond, 30*time.Second)
	}
	if count > 0 && g.chance(45) {
		g.addLatentFault()
	}
}

func (g *generator) plan(seed uint64, focus string) Plan {
	p := Plan{Seed: seed, Focus: focus, Setup: g.Setup}
	for _, step := range g.steps {
		p.Steps = append(p.Steps, *step)
	}
	slices.SortStableFunc(p.Steps, func(a, b Step) int { return cmp.Compare(a.At, b.At) })
	if p.Has(Recover) { // A split does not last for the default interval.
		p.Setup.Options = "corrupt-check-time = \"10s\"\n"
	}
	return p
}

func (g *generator) chance(percent int) bool { return g.IntN(100) < percent }

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

// duration returns a duration of which each order of magnitude is equally likely.
func (g *generator) duration(low, high time.Duration) time.Duration {
	return time.Duration(float64(low) * math.Pow(float64(high)/float64(low), g.Float64())).Round(time.Microsecond)
}

// longDuration returns a duration in which timeouts expire and mechanisms act.
func (g *generator) longDuration() time.Duration { return g.duration(25*time.Second, 80*time.Second) }

func (g *generator) chooseSetup() {
	g.Setup = Setup{
		Voters:        pick(g, 1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 5, 7),
		Auth:          g.chance(50),
		Backup:        g.chance(15),
		HostNames:     g.chance(40),
		SecondNetwork: g.chance(40),
		DataDisk:      g.chance(30),
		SnapshotCount: pick(g, 0, 0, 10, 30, 100),
		MemoryLimit:   pick(g, 0, 0, 0, smallMemory),
		DiskLatency:   g.duration(200*time.Microsecond, 20*time.Millisecond),
		LinkLatency:   g.duration(100*time.Microsecond, 30*time.Millisecond),
		SegmentBytes:  pick[int64](g, 0, 8<<10, 64<<10),
		StrictSync:    g.chance(50),
	}
	s := &g.Setup
	s.WALDisk = !s.DataDisk && g.chance(30)
	s.Grown = g.chance(30)
	s.CollidingIDs = !s.Grown && s.Voters > 1 && g.chance(60)
	if s.Voters < 7 && g.chance(15) {
		s.Learners = 1
	}
	if g.chance(20) {
		s.DataBytes = 300_000
		s.BytesPerSecond = pick(g, 0, SlowLink)
	}
	if g.chance(8) {
		g.useBuiltInCA()
	}
	for _, mechanism := range []Event{AutoRejoined, AutopilotActed, PriorityApplied} {
		if g.chance(8) {
			g.enable(mechanism)
		}
	}
}

const (
	smallMemory = 128 << 20
	// SlowLink is the bandwidth of a slow link, in bytes per second.
	SlowLink = 125_000
)

func (g *generator) useBuiltInCA() {
	s := &g.Setup
	s.BuiltInCA = true
	s.SetupSlip = pick(g, "", "", "", Twice, Interrupted)
	s.Auth = true
	s.Grown = false
	s.HostNames = false
	s.CollidingIDs = false
	s.Learners = 0
}

// enable changes the setup so that a mechanism can act.
func (g *generator) enable(mechanism Event) {
	s := &g.Setup
	switch mechanism {
	case AutoRejoined:
		s.AutoRejoin = true
	case AutopilotActed:
		s.Autopilot = true
		s.Spares = min(1, 7-s.Voters-s.Learners)
	case PriorityApplied:
		s.Priorities = []int{pick(g, 0, 1, 1), 1, 1}
		s.Priorities[1+g.IntN(2)] = 2
	case AddressFollowed:
		g.useBuiltInCA()
	case Recovered:
		s.Backup = g.chance(50)
	}
}

// chooseWorkload chooses the clients and the kinds of random steps, once the cluster is known.
func (g *generator) chooseWorkload(clientPercent int) {
	s := &g.Setup
	for _, client := range []Client{Transactions, Watches, Leases, Locks, Balanced, Snapshots, Compactions, Tokens} {
		if g.chance(clientPercent) && (client != Tokens || s.Auth && !s.BuiltInCA) {
			s.Clients = append(s.Clients, client)
		}
	}
	for _, client := range []Client{Model, Services, JSON, Permissions} { // These take more CPU time.
		if g.chance(clientPercent*2/3) && (client != Permissions || s.Auth && !s.BuiltInCA) {
			s.Clients = append(s.Clients, client)
		}
	}
	if s.Auth && clientPercent > 0 {
		s.Clients = append(s.Clients, Anonymous)
	}
	all := slices.DeleteFunc(recipes(), func(r recipe) bool {
		return r.needs != nil && !r.needs(s) || s.NeedsEtcd() && !worksWithEtcd(r.action)
	})
	for range 2 + g.IntN(4) {
		g.recipes = append(g.recipes, pick(g, all...))
	}
	// Most faults matter only beside the loss of a member.
	g.recipes = append(g.recipes, recipeOf(pick(g, PowerCut, Isolate)))
}

func (g *generator) add(r recipe, at time.Duration) *Step {
	step := &Step{Action: r.action, At: at, Target: pick(g, r.targets...), Seed: int64(g.Uint64())}
	step.Duration = g.duration(100*time.Millisecond, 10*time.Second)
	if g.chance(50) {
		step.Duration = g.duration(5*time.Second, 60*time.Second)
	}
	if r.isCommand() && g.chance(25) {
		step.Slip = pick(g, slips()...)
	}
	if g.chance(30) {
		step.Load = Burst
	}
	g.steps = append(g.steps, step)
	return step
}

// addWithConsequence is like add, but may add another step that waits for an event that the first
// one causes.
func (g *generator) addWithConsequence(r recipe, at time.Duration) *Step {
	step := g.add(r, at)
	if len(r.causes) > 0 && g.chance(40) {
		g.addTriggered(at, pick(g, r.causes...))
	}
	return step
}

func (g *generator) addTriggered(at time.Duration, event Event) *Step {
	r := pick(g, reactions()...)
	if g.chance(25) {
		r = pick(g, g.recipes...)
	}
	step := g.add(r, at)
	step.On = event
	return step
}

// addLatentFault adds a long fault that does little by itself, and a short interruption within it.
func (g *generator) addLatentFault() {
	noConnections := NoNewConnections
	if g.Setup.HostNames {
		noConnections = DNSOutage
	}
	at := g.warmUp + g.duration(4*time.Second, 20*time.Second)
	g.add(on(pick(g, noConnections, BusyCPU, RandomDelays), All), at).Duration = 50 * time.Second
	interruption := g.add(on(pick(g, Isolate, Pause), Leader, Majority, All), at+g.duration(time.Second, 5*time.Second))
	interruption.Duration = g.duration(2*time.Second, 12*time.Second)
}

func (g *generator) focusOnAction(r recipe) {
	for r.needs != nil && !r.needs(&g.Setup) {
		g.chooseSetup()
	}
	g.chooseWorkload(50)
	g.recipes = append(g.recipes, r, r)
	if r.action == Restore { // The backup must first receive some writes.
		g.warmUp = 10 * time.Second
	}
	if r.action == Recover || r.action == Restore || r.action == RecoverTooLate { // A cluster that works rejects them.
		g.add(on(Disaster, Majority), g.warmUp)
	}
	g.addWithConsequence(r, g.warmUp+g.duration(time.Second, 10*time.Second))
}

// focusOnEvent provokes an event a few times, and lets a fault wait for each.
func (g *generator) focusOnEvent(event Event) {
	s := &g.Setup
	s.Voters = pick(g, 3, 5)
	cause := on(pick(g, PowerCut, Isolate, Pause), Leader)
	load := Action("")
	lead := 10 * time.Second
	switch event {
	case Stalled:
		s.Voters = 3
		s.DataDisk = false
		s.WALDisk = true
		s.MemoryLimit = smallMemory // The applier then stalls after a few megabytes.
		s.BytesPerSecond = 0
		cause = on(HungDatabase, Follower, Follower, Leader)
		load = BulkLoad
		lead = 40 * time.Second
	case Resigned:
		cause = on(HungDisk, Leader)
	case Snapshotted:
		s.Grown = false
		s.SnapshotCount = 10
		s.DataBytes = pick(g, 500_000, 2_000_000, 2_000_000)
		s.BytesPerSecond = SlowLink
		cause = on(pick(g, PowerCut, Stop), Follower)
		lead = 15 * time.Second
	case Renamed:
		g.cutPowerAfterRenames()
		return
	case Joined:
		s.DataBytes = 300_000
		s.BytesPerSecond = SlowLink
		cause = recipeOf(pick(g, AddMember, ReplaceMember))
	case Checkpointed:
		s.Voters = 3
		s.Learners = 0
		s.Spares = 0
		g.chooseWorkload(0) // The run is long, so it has no other clients.
		s.Clients = []Client{LongLeases}
		for round := range 4 {
			reaction := g.addTriggered(CheckpointInterval+time.Duration(round)*LongLeaseSpacing-time.Second, event)
			reaction.Duration = g.duration(2*time.Second, 20*time.Second)
		}
		return
	}
	g.chooseWorkload(40)
	at := time.Second
	for range 2 {
		step := g.add(cause, at)
		step.Duration = lead
		step.Load = cmp.Or(load, step.Load)
		reaction := g.addTriggered(at, event)
		if g.chance(70) {
			reaction.Duration = g.longDuration()
		}
		at += lead + reaction.Duration + 5*time.Second
	}
}

// cutPowerAfterRenames interrupts new WAL segments, snapshots and defragmentations.
func (g *generator) cutPowerAfterRenames() {
	g.Setup.SnapshotCount = pick(g, 10, 100)
	g.Setup.SegmentBytes = 8 << 10
	g.chooseWorkload(40)
	for at := time.Second; at < time.Minute; at += g.duration(2*time.Second, 15*time.Second) {
		g.add(recipeOf(pick(g, Defragment, Burst)), at)
		cut := g.add(on(PowerCut, Subject, Subject, All), at)
		cut.On = Renamed
		cut.Duration = g.duration(100*time.Millisecond, 5*time.Second)
	}
}

// focusOnMechanisms makes two mechanisms act at about the same time. A recovery often follows,
// because it must cope with whatever they have left.
func (g *generator) focusOnMechanisms(mechanisms []Event) {
	if g.chance(50) && !slices.Contains(mechanisms, Recovered) {
		mechanisms = append(mechanisms, Recovered)
	}
	g.Setup.Voters = pick(g, 3, 3, 3, 3, 3, 5)
	if g.chance(10) {
		g.useBuiltInCA()
	}
	for _, mechanism := range mechanisms {
		g.enable(mechanism)
	}
	g.chooseWorkload(15)
	g.Shuffle(len(mechanisms), func(i, j int) { mechanisms[i], mechanisms[j] = mechanisms[j], mechanisms[i] })
	if i := slices.Index(mechanisms, Recovered); i >= 0 { // It comes last, because it leaves one member.
		mechanisms = append(slices.Delete(mechanisms, i, i+1), Recovered)
	}
	at := g.duration(time.Second, 10*time.Second)
	for _, mechanism := range mechanisms {
		if mechanism == Recovered {
			at += g.duration(5*time.Second, 40*time.Second)
		}
		for _, r := range g.causesOf(mechanism) {
			step := g.addWithConsequence(r, at)
			step.Duration = g.longDuration()
			if mechanism == Recovered || mechanism == PriorityApplied { // These take half a minute.
				step.Duration += 25 * time.Second
			}
			if mechanism == Recovered {
				step.Load = pick(g, "", Burst, Burst)
				at += 6 * time.Second
			}
			at += g.duration(time.Second, 12*time.Second)
		}
	}
}

// causesOf returns a sequence of actions after which a mechanism usually acts.
func (g *generator) causesOf(mechanism Event) []recipe {
	switch mechanism {
	case AutoRejoined:
		return []recipe{recipeOf(pick(g, WipeDisk, WipeDisk, WipeDisk, WrongMTU))}
	case AutopilotActed:
		return []recipe{on(pick(g, LoseHost, Isolate, PowerCut), Leader, Follower)}
	case PriorityApplied: // The preferred member takes over again 30 seconds after its return.
		return []recipe{on(Kill, Leader), on(pick(g, CutLinks, CutLinks, SlowLinks, BusyCPU), Follower)}
	case AddressFollowed:
		if g.chance(35) { // A clone that was rejected does nothing more until the hosts start again.
			return []recipe{recipeOf(Clone), on(PowerCut, All)}
		}
		return []recipe{recipeOf(pick(g, ChangeAddress, SwapAddresses, SwapAddresses, LateNetwork))}
	case RestartLocked:
		return []recipe{recipeOf(pick(g, RollingReboot, RollingReboot, ClusterRestart))}
	case Replaced:
		return []recipe{recipeOf(ReplaceMember)}
	}
	recovery := recipeOf(Recover)
	if g.Setup.Backup && g.chance(25) {
		recovery = recipeOf(Restore)
	}
	// The last of these losses leaves a quorum, so the command must reject the recovery.
	loss := pick(g, on(PowerCut, Majority), on(Disaster, Majority),
		on(Isolate, Leader), on(Isolate, Leader, Follower), on(PowerCut, Any))
	return []recipe{loss, recovery}
}
