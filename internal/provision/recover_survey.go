package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// localState is what "kvd cluster recover" knows about this host's member.
type localState struct {
	id      member.ID // 0 if there is no data, or its WAL is unreadable
	cluster member.ClusterID
	members []member.Member
	removed []member.ID
	log     peer.LogEnd
	running bool
	// isPending is true if the member has been restored, but has not started since.
	isPending bool
	damage    error // why the data is unusable; nil if it is intact or absent
}

// isSoleMember reports whether the local member is the only member of its cluster.
func (l localState) isSoleMember() bool { return len(l.members) == 1 && l.members[0].ID == l.id }

func (l localState) report() member.Report {
	return member.Report{Cluster: l.cluster, Members: l.members}
}

// isIntactMemberOf reports whether the reported cluster lists the local member, and its data is usable.
func (l localState) isIntactMemberOf(r member.Report) bool {
	_, listed := r.Member(l.id)
	return listed && r.Cluster == l.cluster && l.damage == nil
}

// recoveryFacts is one observation of the host, its cluster and its backups. Its methods are pure.
type recoveryFacts struct {
	local       localState
	others      survey.Members
	rivals      []string // the peer URLs at which another recovery is in progress
	ownURLs     []string // the listed peer URLs that lead to this command's claim
	localQuorum error    // nil if the local member is known to have no quorum with other members
	backups     []backupEnd

	newerData dataHolder // set only for a restore

	howToStart, dataDir, howToJoin string // for messages
}

// observe surveys the members that this host knows, and the given ones.
func (r *recovery) observe(ctx context.Context, l localState, more []member.Member) recoveryFacts {
	f := recoveryFacts{local: l, howToStart: r.wording.howToStart, howToJoin: r.joinAdvice(l), dataDir: r.data.path}
	if l.isPending {
		record, _ := r.data.layout.Paths().ReadRecovery() // zero on error
		more = slices.Concat(record.Members(), more)
	}
	if len(l.members) == 0 { // initial-cluster may list hosts that have left, and now belong to other clusters.
		more = slices.Concat(r.configuredMembers(), more)
	}
	f.others = r.surveyOthers(ctx, l, more)
	if len(f.others.Live()) > 0 && !f.others.Any(survey.Member.IsUnknown) {
		return f
	}
	for i, m := range f.others {
		if !m.IsUnknown() || errors.Is(m.Err, peer.ErrRemoved) {
			continue
		}
		switch greetingAt(ctx, m.PeerURLs...) {
		case "":
			return f // No command proceeds, and each silent port takes seconds.
		case r.claim.greeting:
			f.ownURLs = append(f.ownURLs, m.PeerURLs...)
			f.others[i].Presence = survey.Down
		default:
			f.rivals = append(f.rivals, m.PeerURLs...)
		}
	}
	if !f.local.isSoleMember() {
		f.localQuorum = r.checkNoLocalQuorum(ctx, l)
	}
	return f
}

// isRecovered reports whether the local member needs no recovery.
func (f recoveryFacts) isRecovered() bool {
	return f.local.isSoleMember() && f.local.damage == nil && !f.local.isPending
}

// covers reports whether a plan that was approved on these facts gives up no more on the current ones.
func (f recoveryFacts) covers(current recoveryFacts) bool {
	isNew := func(m member.Member) bool {
		_, wasListed := f.local.report().Member(m.ID)
		return !wasListed
	}
	isSameMember := f.local.id == current.local.id && f.local.cluster == current.local.cluster
	hasGrown := func(now backupEnd) bool {
		return slices.ContainsFunc(f.backups, func(before backupEnd) bool { return now.hasGrownSince(before, current.local) })
	}
	return isSameMember && !slices.ContainsFunc(current.local.members, isNew) && !slices.ContainsFunc(current.backups, hasGrown)
}

// withMemberState completes a rejection if the operator may have to start the member.
func (f recoveryFacts) withMemberState(err error) error {
	if err == nil || f.local.running || f.local.id == 0 {
		return err
	}
	return fmt.Errorf("%w\nthis host's member is stopped, and keeps its data", err)
}

// decideRecovery returns the reason why the local member must not become the only member, if any.
func (f recoveryFacts) decideRecovery() error {
	l := f.local
	if f.isRecovered() {
		return nil
	}
	self := survey.Observer{Cluster: l.cluster, ID: l.id, Members: l.members}
	switch objection, s := (survey.Survivor{Observer: self, Removed: l.removed, Log: l.log}).Objection(f.others); {
	case objection == survey.IsLive && l.isIntactMemberOf(s.Report):
		return fmt.Errorf(`nothing was changed: the cluster is alive, because %s has quorum; `+
			`if this member is down, start it%s, and if it does not start, %s`, s, f.howToStart, f.howToJoin)
	case objection == survey.IsLive:
		return fmt.Errorf("nothing was changed: %s has quorum in cluster %s, without this host; to join that cluster, %s",
			s, s.Report.Cluster, f.howToJoin)
	case objection == survey.MayBeLive:
		return f.errUnknown(s)
	case !l.isIntactMemberOf(l.report()):
		return f.errNoData()
	case l.isPending:
	case objection == survey.HasContinued:
		return fmt.Errorf(`nothing was changed: the cluster of %s has continued without this member; `+
			`run "kvd cluster recover" on that host, or stop kvd there to give up its writes`, s)
	case objection == survey.RestoresQuorum:
		return fmt.Errorf(`nothing was changed: this member and the running members are a quorum; `+
			`start this member if it is down%s, and run "kvctl doctor"; `+
			`if a member cannot work, stop it and run this command on the host of an intact one`, f.howToStart)
	case f.localQuorum != nil:
		return f.localQuorum
	case objection != "":
		return fmt.Errorf(`nothing was changed: the best survivor is %s, which has entries that this member lacks `+
			`(its log ends at %s); run "kvd cluster recover" on that host%s`, s, l.log, etcdAdvice(s))
	}
	return f.checkBackupsStopped()
}

// errNoData explains why this host cannot be the survivor.
func (f recoveryFacts) errNoData() error {
	why := f.dataDir + " contains no data of a current member"
	if f.local.damage != nil {
		why = fmt.Sprintf("this host's member cannot be used: %v", f.local.damage)
	}
	where := "a host that has the data"
	if s, found := f.survivors().Newest(f.local.cluster, peer.LogEnd{}); found {
		where = "the host of the best survivor, " + s.String()
	}
	return fmt.Errorf(`nothing was changed: %s; run "kvd cluster recover" on %s, `+
		`or restore a backup with "kvd cluster recover --from BACKUP"`, why, where)
}

// readLocalState inspects the local member, whether or not it is running.
func (s setup) readLocalState(ctx context.Context) (l localState, err error) {
	paths := s.data.layout.Paths()
	old, err := bootstrap.Inspect(s.data.layout)
	l.running = errors.Is(err, datadir.ErrHeld)
	switch {
	case l.running:
		l.members, err = s.runningMembers(ctx)
		if err != nil {
			l.damage = fmt.Errorf("it is running but does not return its member list (%w); stop it and run this command again", err)
		}
		if own := s.describeSelf(ctx).PeerStatus; own != nil {
			l.removed = own.Removed
		}
	case err != nil:
		return l, err
	default:
		err := old.CatchUp()
		old.Release()
		if errors.Is(err, vfs.ErrLocked) { // Another command is reading the WAL, which is no sign of damage.
			return l, withRepeatHint(err)
		}
		l.members = old.Members
		l.removed = old.Removed
		l.damage = cmp.Or(errors.Join(old.Errors...), err)
		record, _ := paths.ReadRecovery() // zero on error
		l.isPending = record.Restored && len(l.members) == 1 && vfs.Exists(paths.ForceRequest())
	}
	l.damage = cmp.Or(l.damage, daemon.CheckNotSuperseded(s.config.Config))
	if id, err := wal.IdentityOf(paths.Log); err == nil {
		l.id, l.cluster = member.ID(id.Member), member.ClusterID(id.Cluster)
		l.log, err = logEnd(paths)
		l.damage = cmp.Or(l.damage, err)
	}
	return l, nil
}

// hasCorruptAlarm reports whether the local member is known to have a CORRUPT alarm. AlarmList would need quorum.
func (s setup) hasCorruptAlarm(ctx context.Context, l localState) (found bool) {
	alarm := &pb.AlarmMember{MemberID: uint64(l.id), Alarm: pb.AlarmType_CORRUPT}
	if !l.running {
		// The member may have started since, and then keeps its database locked.
		stored, _ := offline.ContentsOf(ctx, s.data.layout.Paths().Database, offline.Options{Timeout: time.Millisecond}) // zero on error
		return slices.ContainsFunc(stored.Alarms, func(a *pb.AlarmMember) bool { return proto.Equal(a, alarm) })
	}
	if !s.member.isRunning() {
		return false
	}
	// The spacing of a message's text differs between builds.
	isAlarm := func(text string) bool { return slices.Equal(strings.Fields(text), strings.Fields(alarm.String())) }
	err := s.member.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		own, err := pb.NewMaintenanceClient(c.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
		found = slices.ContainsFunc(own.GetErrors(), isAlarm)
		return err
	})
	return err == nil && found
}

// runningMembers returns the running local member's copy of the member list.
func (s setup) runningMembers(ctx context.Context) (all []member.Member, err error) {
	if s.member.isRunning() {
		list, err := s.member.knownMembers(ctx)
		if !isLearnerRejection(err) {
			return list, err
		}
	}
	// The member has no local socket, or is a learner, which lists the members only on its peer port.
	self := s.describeSelf(ctx)
	return self.Report.Members, self.Err
}

// probeSelf asks the local member through its peer port.
func (s setup) probeSelf(ctx context.Context) survey.Member {
	return s.probe(ctx, []member.Member{{PeerURLs: s.ownPeerURLs()}})[0]
}

// describeSelf is like probeSelf, but leaves HasQuorum false. That request only times out on a learner whose leader is gone.
func (s setup) describeSelf(ctx context.Context) survey.Member {
	client := s.newPeerClient()
	defer client.Close()
	return survey.Probe(ctx, withoutQuorumCheck{client}, []member.Member{{PeerURLs: s.ownPeerURLs()}})[0]
}

type withoutQuorumCheck struct{ *peer.Client }

func (withoutQuorumCheck) DowngradeEnabled(context.Context, string) (bool, error) {
	return false, errors.ErrUnsupported
}

// hasLocalQuorum reports whether the local member is running, and completes a linearizable read. It may be connected to
// members that a survey does not find, because they have moved and not yet published their addresses. A member that
// does not respond may only be stalled, so that is an error.
func (s setup) hasLocalQuorum(ctx context.Context, l localState) (bool, error) {
	if !l.running {
		return false, nil
	}
	if s.member.isRunning() {
		err := s.member.checkQuorum(ctx)
		if status.Code(err) == codes.DeadlineExceeded {
			return false, errors.New("nothing was changed: this host's member does not respond, so it may have quorum; " +
				"stop it and run this command again")
		}
		if !isLearnerRejection(err) {
			return err == nil, ctx.Err()
		}
	}
	return s.probeSelf(ctx).HasQuorum, ctx.Err()
}

// checkNoLocalQuorum returns an error unless the local member is known to have no quorum.
func (r *recovery) checkNoLocalQuorum(ctx context.Context, l localState) error {
	if hasQuorum, err := r.hasLocalQuorum(ctx, l); !hasQuorum {
		return err
	}
	return errors.New(`nothing was changed: the cluster is alive, because this host's member has quorum; ` +
		`run "kvctl doctor"; to give up the other members, stop kvd on their hosts and run this command again`)
}

// ownPeerURLs returns the peer URLs that lead to this host now. The configuration may still have an
// address that the host has lost, and that another member has taken over.
func (s setup) ownPeerURLs() []string {
	current := daemon.AtCurrentAddress(s.config.Config)
	if lostAddress(current) {
		return nil
	}
	return config.URLStrings(current.Advertise.Peer)
}

// logEnd returns the last entry of a member's WAL, which may be in use.
func logEnd(paths bootstrap.Paths) (end peer.LogEnd, err error) {
	health, err := wal.Check(paths.Log, wal.Options{})
	if err == nil {
		term, _ := health.Term(health.Last)
		return peer.LogEnd{Term: term, Index: health.Last}, nil
	}
	if !errors.Is(err, vfs.ErrLocked) {
		return end, err
	}
	end, err = paths.LogEnd()
	if _, torn := errors.AsType[*wal.CorruptError](err); torn { // The member may be writing the tail.
		err = nil
	}
	return end, err
}

// surveyOthers asks the other members of the local member's cluster, and the given ones, about their state.
func (s setup) surveyOthers(ctx context.Context, l localState, more []member.Member) survey.Members {
	client := s.newPeerClient()
	defer client.Close()
	o := survey.Observer{Cluster: l.cluster, ID: l.id, Members: l.members, URLs: s.ownPeerURLs()}
	if taken := l.takenURLs(); taken != nil {
		o.URLs = taken
	}
	return survey.Hosts(ctx, client, o, more)
}

// takenURLs returns the peer URLs of another member if this host has its address, and no longer has the local
// member's. The configuration need not show that, because it may be outdated and listen on all addresses.
func (l localState) takenURLs() []string {
	self, _ := l.report().Member(l.id)
	own := peerAddressOf(self)
	if !own.IsValid() || !lacksAddress(own.Addr().String()) {
		return nil
	}
	for _, m := range l.members {
		if theirs := peerAddressOf(m); theirs.Port() == own.Port() && !lacksAddress(theirs.Addr().String()) {
			return m.PeerURLs
		}
	}
	return nil
}

// peerAddressOf returns the zero value unless a member has one peer URL, with an IP address.
func peerAddressOf(m member.Member) (address netip.AddrPort) {
	if len(m.PeerURLs) == 1 {
		_, hostPort, _ := strings.Cut(m.PeerURLs[0], "://")
		address, _ = netip.ParseAddrPort(hostPort)
	}
	return address
}

// survivors returns the surveyed members that may have data to keep. The log of a removed member can look
// newer, because a recovery reuses terms and indexes.
func (f recoveryFacts) survivors() survey.Members {
	return f.others.Where(func(m survey.Member) bool { return !slices.Contains(f.local.removed, m.ID) })
}

// configuredMembers returns the other members that initial-cluster lists.
func (s setup) configuredMembers() (all []member.Member) {
	for _, seed := range s.config.Cluster.Initial.Seeds() {
		if seed.Name != s.config.Member.Name {
			all = append(all, member.Member{Name: seed.Name, PeerURLs: seed.PeerURLs})
		}
	}
	return all
}

// newPeerClient returns a client for other members' peer ports, which the caller must close.
func (s setup) newPeerClient() *peer.Client {
	client, err := daemon.NewPeerClient(s.config.Config)
	if err != nil { // The certificates are lost, but an open port still shows that a member runs.
		return peer.NewClient(peer.ClientOptions{})
	}
	return client
}

// probe asks the members concurrently, through their peer ports.
func (s setup) probe(ctx context.Context, members []member.Member) survey.Members {
	client := s.newPeerClient()
	defer client.Close()
	return survey.Probe(ctx, client, members)
}

// errUnknown describes a member that runs but cannot be asked, and may therefore have quorum.
func (f recoveryFacts) errUnknown(m survey.Member) error {
	switch {
	case errors.Is(m.Err, peer.ErrRemoved):
		return fmt.Errorf("nothing was changed: %s is running, and its cluster has continued without this member; "+
			"to return to that cluster, %s", m, f.howToJoin)
	case member.ShareURL(m.PeerURLs, f.rivals):
		return fmt.Errorf(`nothing was changed, because of %s: "kvd cluster recover" is in progress there; `+
			"run this command on one host only, and join the others with the command that it prints", m)
	}
	return fmt.Errorf("nothing was changed: %s accepts connections but cannot be asked (%w), so the cluster may be alive; "+
		"if it works there, %s; if it has lost quorum, run \"kvd cluster recover\" there, because it may have the newest data; "+
		"to give up its data, stop kvd on that host, and run this command again", m, m.Err, f.howToJoin)
}

// etcdAdvice completes the advice to run "kvd cluster recover" on a host, if it may run etcd.
func etcdAdvice(m survey.Member) string {
	if m.PeerStatus != nil {
		return ""
	}
	return " (if it runs etcd, start it once with force-new-cluster instead)"
}

// showOthers prints one line for each other host.
func (r *recovery) showOthers() {
	for _, m := range r.others {
		switch {
		case !m.IsUp():
			r.Printf("  %s: does not respond", m)
		case m.PeerStatus == nil:
			r.Printf("  %s: runs etcd in cluster %s, and does not report the end of its log", m, m.Report.Cluster)
		default:
			r.Printf("  %s: runs in cluster %s, and its log ends at %s", m, m.Report.Cluster, m.PeerStatus.Log)
		}
	}
}
