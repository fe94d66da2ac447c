// Package cluster runs one plan: it sets up a cluster of the real kvd on simulated hosts, injects
// the faults, plays the operator and the clients, and checks what happens. See ../DESIGN.md.
//
// Like package kernel, it needs no locks, because only one goroutine runs at a time.
package cluster

import (
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"kvd/internal/sim/kernel"
	"kvd/internal/sim/plan"
)

const (
	// eventTimeout is how long steps wait for their events after all other steps have ended.
	eventTimeout = 10 * time.Second
	// pairWindow is the time within which two mechanisms count as a pair.
	pairWindow = time.Minute
)

// Programs holds main functions. Etcd may be nil if the plan has no etcd members.
type Programs struct{ Kvd, Kvctl, Etcd func() }

// Inputs holds what a run needs besides its plan.
type Inputs struct {
	Runtime kernel.Runtime
	Programs
	// Timeline receives a line for everything that matters.
	Timeline io.Writer
	// Details receives the same lines, the members' logs and the output of all commands. Every run writes
	// it, because a run that allocates other memory can take another course.
	Details io.Writer
}

// A world is the state of a run. Except for callbacks from the kernel, its code runs in a process on
// the clients' host, so it cannot reach a real network or file by mistake.
type world struct {
	Inputs
	setup      *plan.Setup
	years      int // see plan.Plan.Years
	kernel     *kernel.Kernel
	clientHost *kernel.Host
	backupDisk *kernel.Disk
	hosts      []*host

	histories *histories
	messages  map[*history]*messageLog
	clients   *clients
	operator  *operator

	// readyAt is when the cluster became ready. The times of steps count from then.
	readyAt time.Duration
	// lastChange is when a fault or a command last began or ended.
	lastChange time.Duration
	// quietUntil delays new steps, for a fault that kvd is documented to survive only on its own.
	quietUntil time.Duration
	waiters    map[plan.Event][]chan *host
	lastEvent  map[plan.Event]time.Duration

	tasks          int  // the operator's actions in progress, including the final repair
	isAskingToStop bool // see denialDespiteHealth

	// mayDiverge means that the plan can give members of one cluster different data.
	mayDiverge bool

	result plan.Result
	ended  chan plan.Result
}

// Run executes a plan. It must be called in a synctest bubble, and leaves goroutines behind.
func Run(p plan.Plan, in Inputs) plan.Result {
	w := &world{
		Inputs:     in,
		setup:      &p.Setup,
		years:      p.Years,
		mayDiverge: p.Has(plan.RollBack, plan.Restore),
		messages:   map[*history]*messageLog{},
		waiters:    map[plan.Event][]chan *host{},
		lastEvent:  map[plan.Event]time.Duration{},
		result:     plan.Result{Counts: map[string]int{}},
		ended:      make(chan plan.Result, 1),
	}
	w.kernel = kernel.New(in.Runtime, map[string]func(){
		"/usr/bin/kvd":       in.Kvd,
		"/usr/bin/kvctl":     in.Kvctl,
		etcdProgram:          in.Etcd,
		"/usr/bin/systemctl": w.systemctl,
	})
	w.histories = newHistories(w)
	w.clients = &clients{world: w}
	w.operator = &operator{world: w}
	w.backupDisk = w.kernel.NewDisk()
	w.backupDisk.Shared = true
	w.clientHost = w.kernel.NewHost("clients", clusterAddress(250), lanAddress(250))
	w.clientHost.Disks[backupMount] = w.backupDisk
	w.clientHost.Boot()
	w.clientHost.MkdirAll(backupDir, 0o700)
	w.clientHost.Start(kernel.Command{Args: []string{"world"}, Main: func() { w.run(p.Steps) }})
	return <-w.ended
}

func (w *world) run(steps []plan.Step) {
	w.operator.createCluster()
	if w.setup.Compare {
		w.operator.electFirstHost()
	}
	w.logf(nil, "the cluster is ready")
	w.readyAt = w.now()
	if w.years > 0 {
		w.operator.letYearsPass(w.years)
		w.end()
		return
	}
	go w.clients.runTraffic()
	if w.setup.Compare {
		w.measure(steps)
		w.end()
		return
	}
	go w.monitor()
	go w.operator.monitorVerdict()
	w.executeAll(steps)
	w.logf(nil, "all faults have ended")
	kept := w.operator.repair()
	w.operator.checkReportsEnded(kept)
	w.operator.checkRestartPermitted(kept)
	w.checkEnd(kept)
	w.end()
}

// executeAll returns when all steps have ended or have been skipped.
func (w *world) executeAll(steps []plan.Step) {
	var timed, triggered sync.WaitGroup
	giveUp := make(chan struct{})
	for _, step := range steps {
		group := &timed
		if step.On != "" {
			group = &triggered
		}
		group.Go(func() { w.execute(step, giveUp) })
	}
	if len(steps) > 0 {
		time.Sleep(steps[len(steps)-1].At)
	}
	timed.Wait()
	await(eventTimeout, func() bool { return len(w.waiters) == 0 })
	close(giveUp)
	triggered.Wait()
}

// execute waits for a step's time and event, and carries the step out.
func (w *world) execute(step plan.Step, giveUp <-chan struct{}) {
	time.Sleep(step.At)
	var subject *host
	if step.On != "" {
		next := make(chan *host, 1)
		w.waiters[step.On] = append(w.waiters[step.On], next)
		select {
		case subject = <-next:
			time.Sleep(step.Delay)
		case <-giveUp:
			return
		}
	}
	w.operator.awaitVerdictCheck()
	for w.now() < w.quietUntil {
		time.Sleep(w.quietUntil - w.now())
		w.operator.awaitVerdictCheck()
	}
	newAction(w, step, subject).perform()
}

// emit records an event, and starts the steps that wait for it.
func (w *world) emit(event plan.Event, h *host) {
	if w.readyAt == 0 { // The setup is the same in many runs, so it reaches no goal.
		return
	}
	w.count(string(event))
	if slices.Contains(plan.Mechanisms(), event) {
		for other, at := range w.lastEvent {
			if other != event && w.now()-at < pairWindow {
				w.count(plan.Pair(event, other))
			}
		}
		w.lastEvent[event] = w.now()
	}
	for _, waiter := range w.waiters[event] {
		waiter <- h
	}
	delete(w.waiters, event)
}

func (w *world) count(what string) { w.result.Counts[what]++ }

func (w *world) now() time.Duration { return w.kernel.Now() }

// changed restarts the time within which the cluster must make progress.
func (w *world) changed() { w.lastChange = w.now() }

// logf adds a line to the timeline. h is nil if the line concerns no single host.
func (w *world) logf(h *host, format string, args ...any) {
	w.log(h, true, fmt.Sprintf(format, args...))
}

// log adds a line to the details, and to the timeline if it is notable.
func (w *world) log(h *host, isNotable bool, text string) {
	if w.result.Failure != nil {
		return
	}
	name := ""
	if h != nil {
		name = h.Name
	}
	line := fmt.Appendf(nil, "%9.3f  %-6s  %s\n", w.now().Seconds(), name, text)
	w.kernel.Outside(func() {
		_, _ = w.Details.Write(line)
		if isNotable {
			_, _ = w.Timeline.Write(line)
		}
	})
}

// failf ends the run with a failure. The caller continues, but nothing that it does is reported.
func (w *world) failf(check plan.Check, format string, args ...any) {
	isControl := w.setup.Compare && len(w.setup.Etcd) == w.setup.Hosts() // etcd alone is measured, not checked.
	if w.result.Failure == nil && (!isControl || check == plan.SetupFailed) {
		failure := &plan.Failure{Check: check, Detail: fmt.Sprintf(format, args...)}
		w.logf(nil, "FAILURE: %v", failure)
		w.result.Failure = failure
		w.end()
	}
}

// failAndContinuef records a failure after which the other checks still apply.
func (w *world) failAndContinuef(check plan.Check, format string, args ...any) {
	failure := plan.Failure{Check: check, Detail: fmt.Sprintf(format, args...)}
	if !slices.Contains(w.result.Survived, failure) {
		w.logf(nil, "FAILURE: %v", &failure)
		w.result.Survived = append(w.result.Survived, failure)
	}
}

// while returns the end of a failure's detail, which names its situation if there is one.
func while(situation string) string {
	if situation == "" {
		return ""
	}
	return ", while " + situation
}

func (w *world) harm(harm plan.Harm) {
	if !slices.Contains(w.result.Harms, harm) {
		w.logf(nil, "bad outcome: %s", harm)
		w.result.Harms = append(w.result.Harms, harm)
	}
}

func (w *world) end() {
	w.result.Simulated = w.now()
	select {
	case w.ended <- w.result:
	default:
	}
}

// await reports whether a condition becomes true within the timeout.
func await(timeout time.Duration, condition func() bool) bool {
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// filter returns the elements that keep accepts.
func filter[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(element T) bool { return !keep(element) })
}
