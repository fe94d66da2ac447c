package api

import (
	"context"
	"errors"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/api/apierror"
	"kvd/internal/limit/admission"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/transport/rpc"
)

// access is the privilege that an RPC requires while authentication is enabled.
type access uint8

const (
	// denied is the zero value, so an RPC without a rule is rejected.
	denied         access = iota
	public                // any caller, even with an invalid token
	validToken            // any caller, but a token must be valid if present
	authenticated         // any authenticated user
	keyPermission         // permission on the request's keys or on its lease's keys; checked by the handler
	checkedAtApply        // usually the root role; checked at apply time or by the handler
	admin                 // the root role
)

// Values for rule.flags.
const (
	onLearner        = 1 << iota // served by learners
	staleLearner                 // served by learners if the request is serializable
	reads                        // returns keys, so a corrupt member must not serve it
	checkEachMessage             // the caller is authorized again for each stream message
	noStatusCode                 // errors have the code Unknown, as in etcd
	mayBlock                     // may wait indefinitely for other clients
	diagnostic                   // on a Unix socket, the exemption also applies before the member first joins
	ownState                     // concerns only this member and needs no read barrier; see needsBarrier
	barrierAtChange              // cluster.change runs the read barrier, after the checks that fail fast without quorum
)

// A rule defines which callers may use an RPC and which members serve it.
type rule struct {
	access        access
	flags         uint16
	beforeCatchUp exemption // see startGate
}

// accessFor returns the privilege that a request requires. The request is nil for a stream.
func (r rule) accessFor(request any) access {
	if alarm, ok := request.(*pb.AlarmRequest); ok && alarm.Action == pb.AlarmRequest_GET {
		return min(r.access, authenticated)
	}
	if txn, ok := request.(*pb.TxnRequest); ok && len(txn.Compare)+len(txn.Success)+len(txn.Failure) == 0 {
		return min(r.access, validToken) // Like AuthStatus, it reveals only the response header.
	}
	return r.access
}

// needsBarrier reports whether the dispatcher runs a read barrier and authorizes the caller again
// before it serves a unary request. The state machine checks neither tokens nor most administrative
// commands, so a lagging member would otherwise accept credentials that have been revoked.
func (r rule) needsBarrier(request any) bool {
	if r.access == keyPermission || r.flags&(ownState|barrierAtChange) != 0 {
		return false
	}
	if list, ok := request.(*pb.MemberListRequest); ok {
		return list.Linearizable
	}
	need := r.accessFor(request)
	return need == validToken || need == checkedAtApply || need == admin
}

// checkServed rejects an RPC that has no rule, or that this member cannot serve because it is a
// learner or is corrupt. The request is nil for a stream.
func (r rule) checkServed(c *core, request any) error {
	if r.access == denied {
		return errPermissionDenied
	}
	v := c.member.View()
	if self, found := v.Members.Member(c.memberID); found && self.Learner && !r.onLearner(request) {
		return errLearner
	}
	if r.flags&reads != 0 && c.corrupt(v) {
		if r.writes(request) { // No other member would accept it either.
			return errCorruptCluster
		}
		return apierror.ErrCorruptMember
	}
	return nil
}

// writes reports whether a request for an RPC that reads keys also needs a Raft log entry.
func (r rule) writes(request any) bool {
	switch request := request.(type) {
	case *pb.TxnRequest:
		only, _ := isReadOnlyTxn(request)
		return !only
	case *state.Request: // a command of the Lock or Election service
		return true
	}
	return r.flags&mayBlock != 0 // Lock and Campaign
}

func (r rule) onLearner(request any) bool {
	if r.flags&staleLearner != 0 {
		get, ok := request.(*pb.RangeRequest)
		return ok && get.Serializable
	}
	return r.flags&onLearner != 0
}

// authorize identifies the caller, checks the privilege that the rule requires, and returns a
// context that carries the caller. While authentication is enabled, it calls validate first,
// because etcd reports a malformed request before a missing permission.
//
// Key permissions are checked later: against the view that serves a read, or when a command is
// applied.
func (r rule) authorize(ctx context.Context, a *authenticator, request any, validate func() error) (context.Context, error) {
	need := r.accessFor(request)
	if need == denied {
		return ctx, errPermissionDenied
	}
	users := a.member.View().Users
	if need == public || !users.Enabled() {
		return ctx, nil
	}
	if err := validate(); err != nil {
		return ctx, err
	}
	c, err := a.identify(ctx)
	if err != nil {
		return ctx, err
	}
	ctx = withCaller(ctx, c) // The audit log needs the caller even if the request is denied.
	if need != validToken && !c.known {
		return ctx, toStatus(auth.ErrUserEmpty)
	}
	if need == admin {
		return ctx, toStatus(permitAdmin(ctx, a.member.View()))
	}
	return ctx, nil
}

// afterBarrier wraps a handler so that it first calls confirmCaller, if the rule requires that.
func afterBarrier[R any](m *method, serve handler[R]) handler[R] {
	return func(ctx context.Context, r R, raw []byte) (any, error) {
		if m.rule.needsBarrier(r) {
			if err := confirmCaller(ctx); err != nil {
				return nil, err
			}
		}
		return serve(ctx, r, raw)
	}
}

// confirmCaller waits for a read barrier, and then identifies and authorizes the caller of a unary
// RPC again. It does nothing for the member's internal requests. It rejects a stream and a request
// from the web UI, because it cannot identify their callers again.
func confirmCaller(ctx context.Context) error {
	call, ok := unaryCallOf(ctx)
	if !ok {
		if ctx.Value(accountKey{}) != nil || ctx.Value(callerKey{}) != nil {
			return errPermissionDenied
		}
		return nil
	}
	m := call.method
	err := m.dispatcher.member.Barrier(ctx)
	for errors.Is(err, replica.ErrLeaderChanged) { // Clients do not retry a request that changes something.
		err = m.dispatcher.member.Barrier(ctx)
	}
	if err != nil {
		return err
	}
	_, err = m.rule.authorize(call, m.dispatcher.authn, call.request, noCheck)
	return err
}

// lacksCaller reports whether authentication has been enabled since an anonymous call was authorized.
// Its credentials, if it has any, have then not been examined.
func (call *unaryCall) lacksCaller() bool {
	return !call.caller.known && call.method.rule.access != public && call.method.dispatcher.member.View().Users.Enabled()
}

// readBarrier waits for a read barrier. If that reveals that authentication is enabled, it identifies
// the caller of a unary RPC. The read still has to check the caller's permissions.
func (c *core) readBarrier(ctx context.Context) error {
	err := c.member.Barrier(ctx)
	if err != nil || !c.member.View().Users.Enabled() {
		return err
	}
	if call, ok := unaryCallOf(ctx); ok && call.lacksCaller() {
		return call.identify()
	}
	return nil
}

// identify sets the caller. It may block.
func (call *unaryCall) identify() (err error) {
	call.caller, err = call.method.dispatcher.authn.identify(call)
	return err
}

// isAnonymous reports whether authorize has rejected a caller for having no credentials.
func isAnonymous(err error) bool { return errors.Is(err, rpctypes.ErrGRPCUserEmpty) }

// judgedByCluster reports whether etcd rejects an anonymous unary request only after a read barrier
// or at apply time, rather than by the member's own view.
func (r rule) judgedByCluster(request any) bool {
	switch request := request.(type) {
	case *pb.PutRequest, *pb.DeleteRangeRequest:
		return true
	case *pb.RangeRequest:
		return !request.Serializable
	case *pb.MemberListRequest:
		return request.Linearizable
	case *pb.TxnRequest:
		only, barrier := isReadOnlyTxn(request)
		return !only || barrier
	}
	isLockOrElection := r.flags&noStatusCode != 0
	return r.access == checkedAtApply || isLockOrElection
}

// missedAuthDisable reports whether authentication is disabled once this member has passed a read
// barrier. The caller is anonymous, so it may wait only in a free slot of the lowest priority.
func (call *unaryCall) missedAuthDisable() bool {
	d := call.method.dispatcher
	if d.noLeader() || !d.inflight.TryAcquire(admission.PriorityLow, &call.account.Account) {
		return false
	}
	defer d.inflight.Release(admission.PriorityLow, &call.account.Account)
	return d.member.Barrier(call) == nil && !d.member.View().Users.Enabled()
}

// rejection converts an authorization error to the form that this RPC's clients expect.
func (r rule) rejection(err error) error {
	if r.flags&noStatusCode != 0 {
		return withoutCode(err)
	}
	return err
}

// permit returns an error if the caller of ctx lacks a permission that the request requires in view
// v.
func permit(ctx context.Context, v *state.View, r *state.Request) error {
	if !v.Users.Enabled() {
		return nil
	}
	who, err := callerOf(ctx).verifiedIn(v.Users)
	if err != nil {
		return err
	}
	return v.Permit(who, r)
}

// permitAdmin returns an error if the caller of ctx is not an administrator in view v.
func permitAdmin(ctx context.Context, v *state.View) error {
	who, err := callerOf(ctx).verifiedIn(v.Users)
	if err != nil {
		return err
	}
	return v.Users.Admin(who)
}

// rules lists all RPCs. An RPC that is not listed is not served.
var rules = map[string]rule{
	rpc.Range:       {access: keyPermission, flags: reads | staleLearner, beforeCatchUp: ifSerializable},
	rpc.RangeStream: {access: keyPermission, flags: reads | checkEachMessage, beforeCatchUp: ifSerializable},
	rpc.Put:         {access: keyPermission},
	rpc.DeleteRange: {access: keyPermission},
	rpc.Txn:         {access: keyPermission, flags: reads, beforeCatchUp: ifSerializable},
	rpc.Compact:     {access: admin},

	rpc.Watch: {access: keyPermission, flags: reads | checkEachMessage},

	rpc.LeaseGrant:      {access: authenticated},
	rpc.LeaseRevoke:     {access: keyPermission},
	rpc.LeaseKeepAlive:  {access: keyPermission, flags: checkEachMessage},
	rpc.LeaseTimeToLive: {access: keyPermission},
	rpc.LeaseLeases:     {access: keyPermission},

	rpc.MemberAdd:     {access: admin, flags: barrierAtChange},
	rpc.MemberRemove:  {access: admin, flags: barrierAtChange},
	rpc.MemberUpdate:  {access: admin, flags: barrierAtChange},
	rpc.MemberList:    {access: authenticated, flags: diagnostic, beforeCatchUp: ifSerializable},
	rpc.MemberPromote: {access: admin},

	rpc.Alarm:      {access: admin}, // Listing alarms requires only authentication.
	rpc.Status:     {access: authenticated, flags: onLearner | diagnostic, beforeCatchUp: ifJoined},
	rpc.Defragment: {access: admin, flags: onLearner | ownState, beforeCatchUp: ifJoined},
	rpc.Hash:       {access: admin, flags: ownState, beforeCatchUp: ifJoined},
	rpc.HashKV:     {access: admin, flags: ownState, beforeCatchUp: ifJoined},
	rpc.Snapshot:   {access: admin, flags: onLearner | ownState, beforeCatchUp: ifJoined},
	rpc.MoveLeader: {access: admin, flags: ownState}, // A leader with a stalled disk could not pass a barrier.
	rpc.Downgrade:  {access: admin},

	rpc.AuthEnable:           {access: checkedAtApply},
	rpc.AuthDisable:          {access: checkedAtApply},
	rpc.AuthStatus:           {access: validToken},
	rpc.Authenticate:         {access: public},
	rpc.UserAdd:              {access: checkedAtApply},
	rpc.UserGet:              {access: checkedAtApply}, // Users may read their own entry.
	rpc.UserList:             {access: checkedAtApply},
	rpc.UserDelete:           {access: checkedAtApply},
	rpc.UserChangePassword:   {access: checkedAtApply},
	rpc.UserGrantRole:        {access: checkedAtApply},
	rpc.UserRevokeRole:       {access: checkedAtApply},
	rpc.RoleAdd:              {access: checkedAtApply},
	rpc.RoleGet:              {access: checkedAtApply}, // Users may read their own roles.
	rpc.RoleList:             {access: checkedAtApply},
	rpc.RoleDelete:           {access: checkedAtApply},
	rpc.RoleGrantPermission:  {access: checkedAtApply},
	rpc.RoleRevokePermission: {access: checkedAtApply},

	// These RPCs read and write keys, so they also require the same key permissions as the KV RPCs.
	rpc.Campaign: {access: authenticated, flags: reads | mayBlock | noStatusCode},
	rpc.Proclaim: {access: authenticated, flags: noStatusCode},
	rpc.Leader:   {access: authenticated, flags: reads | noStatusCode},
	rpc.Observe:  {access: authenticated, flags: reads | noStatusCode},
	rpc.Resign:   {access: authenticated, flags: noStatusCode},

	rpc.Lock:   {access: authenticated, flags: reads | mayBlock | noStatusCode},
	rpc.Unlock: {access: authenticated, flags: noStatusCode},

	rpc.Usage:        {access: admin, flags: onLearner | ownState, beforeCatchUp: ifJoined},
	rpc.RaiseVersion: {access: admin},

	rpc.HealthCheck: {access: public, flags: onLearner, beforeCatchUp: always},
	rpc.HealthList:  {access: public, flags: onLearner, beforeCatchUp: always},
	rpc.HealthWatch: {access: public, flags: onLearner, beforeCatchUp: always},
}

// openCalls tracks the long-running requests that the server may have to cancel.
type openCalls struct {
	rpc.Streams
	view func() *state.View

	mu      sync.Mutex
	reviews map[*func()]struct{} // called when users or roles change
}

// addReview registers a function to be called when users or roles change. The function must not
// block.
func (o *openCalls) addReview(review func()) (remove func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.reviews == nil {
		o.reviews = map[*func()]struct{}{}
	}
	o.reviews[&review] = struct{}{}
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		delete(o.reviews, &review)
	}
}

func (o *openCalls) review() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for review := range o.reviews {
		(*review)()
	}
}

// whilePermitted returns a context that is canceled when a change to users or roles makes check
// fail for the caller. The caller was identified when its request began, so the expiry of its token
// has no effect.
func (o *openCalls) whilePermitted(
	ctx context.Context, who caller, check func(*state.View, auth.Caller) error,
) (_ context.Context, done func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	who = who.established()
	review := func() {
		if v := o.view(); v.Users.Enabled() {
			if err := check(v, who.asOf(v.Users)); err != nil {
				cancel(toStatus(err))
			}
		}
	}
	remove := o.addReview(review)
	review() // Users or roles may have changed before the registration.
	return ctx, func() {
		remove()
		cancel(nil)
	}
}

// review authorizes the caller of an open stream again. Each stream checks key permissions
// separately.
func (r rule) review(v *state.View, who auth.Caller) error {
	wasDeleted := !v.Users.Exists(who.Name) || v.Users.CreatedAfter(who.Revision, who.Name)
	if wasDeleted || r.access == admin && v.Users.Admin(who) != nil {
		return auth.ErrDenied
	}
	return nil
}
