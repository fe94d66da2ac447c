package cluster

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

const (
	commandTimeout = 90 * time.Second
	backupWait     = 90 * time.Second // for which "kvd cluster recover" may watch a backup
	rootPassword   = "secret"
)

// The operator types the commands that the manual gives. It is one person, so it works on one
// change of the membership at a time.
type operator struct {
	*world
	clusterToken string
	turn         sync.Mutex
	busyOn       *host    // the host whose membership the operator is changing
	kept         *history // the history that the operator has decided to keep
	// hasRecoveredEarly means that the operator has recovered a host while faults were going on.
	hasRecoveredEarly bool
	commands          int // the number of running commands that may interrupt the service
}

// execute runs a command that changes something, and makes a slip if there is one.
func (o *operator) execute(h *host, slip plan.Slip, line string) outcome {
	o.commands++
	defer o.changed()
	defer func() { o.commands-- }()
	timeout := commandTimeout + o.transferTime()
	if strings.HasPrefix(line, "kvd cluster recover") {
		timeout += backupWait
	}
	var first outcome
	if slip == plan.Interrupted {
		limit := []time.Duration{10 * time.Millisecond, 300 * time.Millisecond, 5 * time.Second}[rand.N(3)]
		first = h.run(rand.N(limit), line)
		if first.ok() {
			return first
		}
	}
	if slip == plan.AnsweredLate {
		return h.answerLate(timeout, line)
	}
	result := h.run(timeout, line)
	result.output = first.output + result.output
	if slip == plan.Twice && result.ok() {
		h.run(timeout, line)
	}
	return result
}

// must runs a command that has no reason to fail.
func (o *operator) must(h *host, slip plan.Slip, line string) outcome {
	result := o.execute(h, slip, line)
	if !result.ok() {
		o.failf(plan.SetupFailed, "%s has failed on %v", abbreviate(line), h)
	}
	return result
}

func (o *operator) createCluster() {
	setup := o.setup
	if setup.BuiltInCA {
		first := o.addHost(voter)
		first.boot()
		first.configure("", "")
		o.must(first, setup.SetupSlip, "kvd cluster create --yes --address="+first.address.String())
		if setup.OneSigner {
			o.must(first, "", "kvctl cluster authority --signers=one")
		}
		o.issueClientCertificate(first)
	} else {
		o.bootstrap()
	}
	first := o.hosts[0]
	if setup.Auth && !setup.BuiltInCA && !setup.InterruptedAuth {
		o.must(first, "", "kvctl user add root:"+rootPassword)
		o.must(first, "", "kvctl user grant-role root root")
		o.must(first, "", "kvctl auth enable")
		time.Sleep(2 * time.Second) // The other members apply that.
	}
	o.clients.populate(first)
	o.clients.start()
	roles := slices.Concat(slices.Repeat([]role{voter}, setup.Voters),
		slices.Repeat([]role{learner}, setup.Learners), slices.Repeat([]role{spare}, setup.Spares))
	for _, role := range roles[len(o.hosts):] {
		if !o.addMember(o.addHost(role), first, setup.SetupSlip) {
			o.failf(plan.SetupFailed, "%v has not joined", o.hosts[len(o.hosts)-1])
		}
	}
	if !await(time.Minute+o.transferTime(), func() bool { return o.defectOf(first.history()) == "" }) {
		o.failf(plan.SetupFailed, "%s", o.defectOf(first.history()))
	}
}

// bootstrap starts the voters of a static configuration.
func (o *operator) bootstrap() {
	var members []string
	for len(o.hosts) == 0 || len(o.hosts) < o.setup.Voters && !o.setup.Grown {
		h := o.addHost(voter)
		members = append(members, h.Name+"="+h.url(2380))
	}
	o.clusterToken = "simulated"
	if o.setup.CollidingIDs {
		o.clusterToken = collidingToken(o.hosts[0].url(2380), o.hosts[1].url(2380))
	}
	for _, h := range o.hosts {
		h.boot()
		h.configure(strings.Join(members, ","), "new")
		h.WriteFile(enabledLink, "")
		h.service.start()
	}
	o.clients.interruptFirstStart()
	for _, h := range o.hosts {
		if !await(time.Minute, h.isServing) {
			o.failf(plan.SetupFailed, "%v has not started", h)
		}
		h.configure(strings.Join(members, ","), "existing")
	}
}

// collidingToken returns a cluster token that gives two members IDs with equal low bits.
func collidingToken(a, b string) string {
	for n := 0; ; n++ {
		token := strconv.Itoa(n)
		if uint16(member.NewID([]string{a}, token)) == uint16(member.NewID([]string{b}, token)) {
			return token
		}
	}
}

// addMember makes a new host a member of the cluster that via belongs to.
func (o *operator) addMember(h, via *host, slip plan.Slip) bool {
	h.boot()
	if !h.IsOn() {
		return false
	}
	h.configure("", "")
	if o.setup.BuiltInCA {
		return o.join(h, via, slip)
	}
	var added outcome
	await(20*time.Second, func() bool { // New connections must last five seconds first.
		added = o.execute(via, "", fmt.Sprintf("kvctl member add %s --learner --peer-urls=%s", h.Name, h.url(2380)))
		if !added.ok() {
			time.Sleep(5 * time.Second)
		}
		return added.ok()
	})
	initial := regexp.MustCompile(`ETCD_INITIAL_CLUSTER="(.*)"`).FindStringSubmatch(added.output)
	if initial == nil || !h.IsOn() {
		return false
	}
	h.configure(initial[1], "existing")
	h.WriteFile(enabledLink, "")
	h.service.start()
	if !await(commandTimeout+o.transferTime(), h.isServing) {
		return false
	}
	return h.role != voter || o.promote(h, via)
}

func (o *operator) promote(h, via *host) bool {
	for range 3 {
		time.Sleep(2 * time.Second)
		if leader := via.history().leader(); leader != nil {
			via = leader // Without a password, only the leader's local socket has the permission.
		}
		if o.execute(via, "", fmt.Sprint("kvctl member promote ", h.id())).ok() {
			return true
		}
	}
	return false
}

// join runs "kvd cluster join" with a token from via, or "kvd member rejoin" with via's endpoint.
func (o *operator) join(h, via *host, slip plan.Slip) bool {
	line := "kvd member rejoin --yes --endpoints=" + via.url(2379) + o.loginFlag()
	if o.setup.BuiltInCA {
		token := o.invite(via)
		if token == "" {
			return false
		}
		line = joinCommand(h, token)
	}
	target := via.history()
	before := h.id()
	result := o.execute(h, slip, line)
	if strings.Contains(result.output, "omit --spare") { // Autopilot has promoted this host's member.
		line = strings.TrimSuffix(line, " --spare")
		result = o.execute(h, "", line)
	}
	if o.kept != nil && !result.ok() && strings.Contains(result.output, ", or remove a learner") {
		if strings.Contains(result.output, "raise max-learners") && len(target.members)-target.voterCount() < maxLearners {
			o.failAndContinuef(plan.WrongAdvice, "the join on %v advises to raise max-learners, which is not the limit", h)
		}
		o.removeLostMembers(via)
		result = o.execute(h, "", line)
	}
	if !result.ok() {
		return false
	}
	if h.history() != target && via.history() == target {
		o.failf(plan.FalseSuccess, "%v is not in the cluster of %v, although %s has succeeded", h, via, abbreviate(line))
	}
	if before != 0 && h.id() != before || h.damaged {
		o.emit(plan.Replaced, h)
	}
	return true
}

// loginFlag returns what a command needs to reach other members. With the built-in CA, it uses the
// host's certificate.
func (o *operator) loginFlag() string {
	if o.setup.Auth && !o.setup.BuiltInCA {
		return " --user=root:" + rootPassword
	}
	return ""
}

// invite returns a join token, or "". If all signers are lost for good, it creates a new CA first,
// as the error message advises.
func (o *operator) invite(via *host) string {
	result := via.run(commandTimeout, "kvctl cluster invite")
	if o.kept != nil && !result.ok() && strings.Contains(result.output, "--new-authority") {
		o.replaceCA(via)
		result = via.run(commandTimeout, "kvctl cluster invite")
	}
	return findToken(result)
}

func joinCommand(h *host, token string) string {
	line := fmt.Sprintf("kvd cluster join %s --yes --address=%s", token, h.address)
	if h.role == spare {
		line += " --spare"
	}
	return line
}

// retire takes a host out of use for good.
func (o *operator) retire(h *host) {
	h.role = retired
	h.lose()
}

func (o *operator) issueClientCertificate(signer *host) bool {
	if !signer.run(commandTimeout, "kvctl client-certificate root --role=root --dir=/tmp").ok() {
		return false
	}
	return o.clients.useCertificate(signer.readFile("/tmp/root.crt"), signer.readFile("/tmp/root.key"))
}

// perform carries out an action of the operator.
func (o *operator) perform(a *action) {
	o.tasks++
	defer func() { o.tasks-- }()
	h := a.targets[0]
	if a.Slip == plan.WrongHost {
		h = choose(a, filter(o.hosts, func(h *host) bool { return h.role != retired })...)
		a.targets = []*host{h}
	}
	if !h.isInUse() {
		return
	}
	simple := map[plan.Action]string{
		plan.Defragment:     "kvctl defrag",
		plan.RotateCA:       "kvctl cluster rotate",
		plan.ClusterRestart: "kvctl cluster restart",
	}
	switch a.Action {
	case plan.RollingReboot:
		a.begin()
		a.concurrently(o.rebootWithPermission)
	case plan.MoveLeader:
		if o.currentHistory().leader() != nil {
			a.begin()
			o.moveLeader(h, a.Slip)
		}
	case plan.MakeTieBreaker:
		o.makeTieBreaker(a, h)
	case plan.Defragment, plan.RotateCA, plan.ClusterRestart:
		a.begin()
		o.execute(h, a.Slip, simple[a.Action])
	default:
		if a.Action == plan.ReplaceMember {
			await(repairTimeout, fault{a}.canLose)
		}
		o.turn.Lock()
		defer o.turn.Unlock()
		o.busyOn = h
		o.changeMembership(a, h)
		o.busyOn = nil
	}
}

func (o *operator) moveLeader(to *host, slip plan.Slip) {
	if leader := o.currentHistory().leader(); leader != nil {
		o.execute(leader, slip, fmt.Sprint("kvctl move-leader ", to.id()))
	}
}

// electFirstHost gives the runs of a comparison the same starting point.
func (o *operator) electFirstHost() {
	first := o.hosts[0]
	if o.currentHistory().leader() != first {
		o.moveLeader(first, "")
	}
	time.Sleep(2 * time.Second)
	if o.currentHistory().leader() != first {
		o.failf(plan.SetupFailed, "%v has not become the leader", first)
	}
}

// makeTieBreaker gives a voter priority 0 while another voter is off. The tie-breaker then fails, and the voter that has
// missed the change leads. kvd promises nothing if all witnesses of the change are lost, so no other step begins meanwhile.
func (o *operator) makeTieBreaker(a *action, h *host) {
	const startTimeout, observation = 20 * time.Second, deadAfter + 15*time.Second
	current := o.currentHistory()
	others := filter(current.intactVoters(), func(v *host) bool { return v != h })
	if !o.isUndisturbed() || o.busyOn != nil || !current.isVoter(h) || h.isTieBreaker() || len(others) < 2 {
		return
	}
	a.begin()
	o.quietUntil = o.now() + 2*startTimeout + observation
	unaware := choose(a, others...)
	returnUnaware := unaware.powerOff()
	h.madeTieBreaker = true
	h.WriteFile(configFile, "leader-priority = 0\n"+string(h.readFile(configFile)))
	h.service.stop()
	h.service.start()
	isWitnessed := await(startTimeout, h.isServing)
	time.Sleep(3 * time.Second) // The others ask for its role.
	powerOn := h.powerOff()
	defer powerOn()
	returnUnaware()
	await(startTimeout, unaware.isServing)
	o.moveLeader(unaware, "")
	time.Sleep(observation)
	if isWitnessed && current.member(h) == nil {
		o.failf(plan.TieBreakerLost, "%v has been removed", h)
	}
}

// rebootWithPermission is what unattended upgrades do on every host at the same time.
func (o *operator) rebootWithPermission(h *host) {
	time.Sleep(rand.N(time.Second))
	if !h.isInUse() || !h.run(3*time.Minute, "kvctl member may-stop --wait=2m").ok() {
		return
	}
	o.checkPermittedStop(h)
	h.service.stop()
	powerOn := h.powerOff()
	time.Sleep(2*time.Second + rand.N(5*time.Second))
	powerOn()
}

func (o *operator) changeMembership(a *action, h *host) {
	current := o.currentHistory()
	others := filter(current.serving(), func(other *host) bool { return other != h && current.isVoter(other) })
	switch {
	case a.Action == plan.Recover || a.Action == plan.Restore:
		o.recoverHastily(a, h)
	case a.Action == plan.RecoverTooLate:
		o.letRecoveryExpire(a, h)
	case a.Action == plan.AddMember && len(current.serving()) > 0 && len(filter(o.hosts, (*host).isInUse)) < 7:
		a.begin()
		o.busyOn = o.addHost(voter)
		o.addMember(o.busyOn, current.serving()[0], a.Slip)
	case len(others) == 0 || !h.isInUse() || h.lost:
	case a.Action == plan.RemoveMember && current.member(h) != nil && len(current.intactVoters()) > 2:
		a.begin()
		if o.execute(others[0], a.Slip, fmt.Sprint("kvctl member remove ", h.id())).ok() {
			o.retire(h)
		}
	case a.Action == plan.ReplaceMember && a.Slip == plan.WrongHost: // The member on this host is fine.
		a.begin()
		o.join(h, others[0], "")
	case a.Action == plan.ReplaceMember && len(filter(others, func(v *host) bool { return !v.damaged })) >= current.quorum():
		a.begin()
		o.replaceData(h, others[0], a.Slip)
	}
}

// replaceData deletes a member's data, as if it were corrupt, and follows the manual.
func (o *operator) replaceData(h, via *host, slip plan.Slip) {
	h.service.stop()
	if h.IsOn() {
		h.damaged = true
		h.Remove(dataDir + "/member")
		h.Remove(h.walDir())
		o.join(h, via, slip)
	}
}
