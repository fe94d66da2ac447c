package cluster

import (
	"bytes"
	"cmp"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/internal/sim/plan"
)

// recoverHastily runs a recovery or a restore, whether or not it is needed. The operator prefers a
// host that has no leader, but does not check whether the other hosts are really lost.
func (o *operator) recoverHastily(a *action, h *host) {
	isStranded := func(h *host) bool { return h.isInUse() && h.service.isRunning() && h.status.leader == 0 && !h.damaged }
	mayChoose := a.Hosts == nil && a.Slip != plan.WrongHost
	if stranded := filter(o.hosts, isStranded); mayChoose && len(stranded) > 0 && !isStranded(h) {
		h = choose(a, stranded...)
	}
	if !h.IsOn() || !h.isInUse() || len(o.histories.all) > 1 {
		return
	}
	a.targets = []*host{h}
	o.busyOn = h
	a.begin()
	// If the command rejects the recovery, the operator tries the other hosts.
	others := filter(o.hosts, func(other *host) bool { return other != h && other.isInUse() && other.IsOn() })
	for !o.recoverOn(h, a.Action == plan.Restore, a.Slip) {
		if len(others) == 0 || len(o.histories.all) > 1 {
			return
		}
		h, others = others[0], others[1:]
		o.busyOn = h
	}
	// The manual says to join the other hosts at once. Those that are down have to wait.
	for _, other := range o.hosts {
		if other != h && other.isInUse() && other.IsOn() && o.link(h, other).Cuts == 0 && choose(a, true, true, false) {
			o.busyOn = other
			o.join(other, h, "")
		}
	}
	if choose(a, true, true, false) && len(filter(o.hosts, (*host).isInUse)) < 7 {
		o.busyOn = o.addHost(voter)
		o.addMember(o.busyOn, h, "")
	}
}

// recoverOn runs "kvd cluster recover", and checks what the command promises.
func (o *operator) recoverOn(h *host, fromBackup bool, slip plan.Slip) bool {
	old := cmp.Or(h.history(), o.currentHistory())
	began := o.now()
	acknowledged := slices.Clone(old.ledger)
	held, witnesses := o.keysInReach(h, old)
	for key := range h.ledgerKeys(true) { // Its own data counts even if it has not joined since it started.
		if !fromBackup {
			held[key] = h
		}
	}
	backedUp := o.backedUpKeys(acknowledged)
	line := "kvd cluster recover --yes"
	if fromBackup {
		line += " --from=" + backupURL
	}
	asked := o.now()
	kind := "a follower"
	if old.leaders[h.wal.term] == h {
		kind = "a former leader"
	}
	result := o.executeToEnd(h, slip, line)
	// Under load, a survivor has writes that the backup lacks. The operator gives them up, as the command offers.
	if offer := regexp.MustCompile(`to use the backup as it is, add (--revision \d+)`).FindStringSubmatch(result.output); offer != nil {
		clear(held)
		result = o.executeToEnd(h, "", line+" "+offer[1])
	}
	// The command's promises hold for what it could see, so nothing may have changed meanwhile.
	stopped := h.service.commandStoppedAt
	hadQuorum := old.lastWrite > asked && len(witnesses) >= old.quorum()
	if stopped > asked && hadQuorum && !o.wasDisturbed(began, stopped) {
		o.failf(plan.NeedlessRecovery, "recover has stopped %v, although %v had quorum and were in its reach", h, witnesses)
	}
	recovered := h.history()
	if recovered == old || recovered == nil {
		return false
	}
	old.successor = recovered
	o.emit(plan.Recovered, h)
	keys := h.ledgerKeys(true)
	recovered.ledger = append(recovered.ledger, filter(acknowledged, func(key string) bool { return keys[key] })...)
	if !result.ok() || keys == nil {
		return false
	}
	isUndisturbed := !o.wasDisturbed(began, o.now())
	o.count(plan.CheckedRecoveries)
	lost := missingFrom(keys, acknowledged)
	if i := slices.IndexFunc(lost, func(key string) bool { return held[key] != nil }); i >= 0 && isUndisturbed {
		o.failf(plan.WriteLost, "the recovery of %v has lost %s, which the running %v held", h, lost[i], held[lost[i]])
	}
	isWarned := strings.Contains(result.output, "Warning: the backup")
	if i := slices.IndexFunc(lost, func(key string) bool { return backedUp[key] }); i >= 0 && !isWarned {
		o.failf(plan.BackupIgnored, "the recovery of %v, %s, has lost %s, which was in the backup, without a warning",
			h, kind, lost[i])
	}
	if fromBackup {
		o.count(plan.CheckedRestores)
	}
	if o.setup.BuiltInCA {
		o.issueClientCertificate(h)
	}
	return true
}

// executeToEnd runs a command again if a fault has killed it, as the manual says.
func (o *operator) executeToEnd(h *host, slip plan.Slip, line string) outcome {
	result := o.execute(h, slip, line)
	if result.status != -1 || !await(time.Minute, h.IsOn) {
		return result
	}
	again := o.execute(h, "", line)
	return outcome{again.status, result.output + again.output}
}

// keysInReach returns a holder for each key of the ledger that h or a running member in its reach has.
func (o *operator) keysInReach(h *host, old *history) (held map[string]*host, witnesses []*host) {
	held = map[string]*host{}
	for _, other := range old.serving() {
		isInReach := o.link(h, other).Cuts == 0 && h.dialFailures+other.dialFailures+h.impairments == 0
		if !isInReach || !other.isAvailable() || !old.isVoter(other) {
			continue
		}
		witnesses = append(witnesses, other)
		for key := range other.ledgerKeys(true) {
			held[key] = other
		}
	}
	return held, witnesses
}

// backedUpKeys returns those of the keys that a restore of the backup would bring back.
func (o *operator) backedUpKeys(keys []string) map[string]bool {
	found := map[string]bool{}
	if !o.setup.Backup {
		return found
	}
	clients := &host{Host: o.clientHost, world: o.world}
	if clients.run(commandTimeout, "kvd restore "+backupURL+" --data-dir=/tmp/restored").ok() {
		o.count(plan.CheckedBackups)
	}
	database := clients.readFile("/tmp/restored/member/snap/db")
	clients.Remove("/tmp/restored")
	for _, key := range keys {
		found[key] = bytes.Contains(database, []byte(key))
	}
	return found
}

// wasDisturbed reports whether a fault has begun or ended in a period, or shortly before it.
func (o *operator) wasDisturbed(from, to time.Duration) bool {
	isWithin := func(at time.Duration) bool { return from-time.Second <= at && at <= to }
	return slices.ContainsFunc(o.result.Executed, func(step plan.Step) bool {
		begin := o.readyAt + step.At
		isRecovery := step.Action == plan.Recover || step.Action == plan.Restore
		return !isRecovery && (isWithin(begin) || isWithin(begin+step.Duration))
	})
}
