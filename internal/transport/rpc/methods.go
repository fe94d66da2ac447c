package rpc

import (
	"iter"
	"maps"
	"strings"

	"kvd/internal/base/etcdversion"
	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
)

// The full method names of the RPCs, as they appear on the wire.
const (
	Range       = "/etcdserverpb.KV/Range"
	RangeStream = "/etcdserverpb.KV/RangeStream"
	Put         = "/etcdserverpb.KV/Put"
	DeleteRange = "/etcdserverpb.KV/DeleteRange"
	Txn         = "/etcdserverpb.KV/Txn"
	Compact     = "/etcdserverpb.KV/Compact"

	Watch = "/etcdserverpb.Watch/Watch"

	LeaseGrant      = "/etcdserverpb.Lease/LeaseGrant"
	LeaseRevoke     = "/etcdserverpb.Lease/LeaseRevoke"
	LeaseKeepAlive  = "/etcdserverpb.Lease/LeaseKeepAlive"
	LeaseTimeToLive = "/etcdserverpb.Lease/LeaseTimeToLive"
	LeaseLeases     = "/etcdserverpb.Lease/LeaseLeases"

	MemberAdd     = "/etcdserverpb.Cluster/MemberAdd"
	MemberRemove  = "/etcdserverpb.Cluster/MemberRemove"
	MemberUpdate  = "/etcdserverpb.Cluster/MemberUpdate"
	MemberList    = "/etcdserverpb.Cluster/MemberList"
	MemberPromote = "/etcdserverpb.Cluster/MemberPromote"

	Alarm      = "/etcdserverpb.Maintenance/Alarm"
	Status     = "/etcdserverpb.Maintenance/Status"
	Defragment = "/etcdserverpb.Maintenance/Defragment"
	Hash       = "/etcdserverpb.Maintenance/Hash"
	HashKV     = "/etcdserverpb.Maintenance/HashKV"
	Snapshot   = "/etcdserverpb.Maintenance/Snapshot"
	MoveLeader = "/etcdserverpb.Maintenance/MoveLeader"
	Downgrade  = "/etcdserverpb.Maintenance/Downgrade"

	AuthEnable           = "/etcdserverpb.Auth/AuthEnable"
	AuthDisable          = "/etcdserverpb.Auth/AuthDisable"
	AuthStatus           = "/etcdserverpb.Auth/AuthStatus"
	Authenticate         = "/etcdserverpb.Auth/Authenticate"
	UserAdd              = "/etcdserverpb.Auth/UserAdd"
	UserGet              = "/etcdserverpb.Auth/UserGet"
	UserList             = "/etcdserverpb.Auth/UserList"
	UserDelete           = "/etcdserverpb.Auth/UserDelete"
	UserChangePassword   = "/etcdserverpb.Auth/UserChangePassword"
	UserGrantRole        = "/etcdserverpb.Auth/UserGrantRole"
	UserRevokeRole       = "/etcdserverpb.Auth/UserRevokeRole"
	RoleAdd              = "/etcdserverpb.Auth/RoleAdd"
	RoleGet              = "/etcdserverpb.Auth/RoleGet"
	RoleList             = "/etcdserverpb.Auth/RoleList"
	RoleDelete           = "/etcdserverpb.Auth/RoleDelete"
	RoleGrantPermission  = "/etcdserverpb.Auth/RoleGrantPermission"
	RoleRevokePermission = "/etcdserverpb.Auth/RoleRevokePermission"

	Campaign = "/v3electionpb.Election/Campaign"
	Proclaim = "/v3electionpb.Election/Proclaim"
	Leader   = "/v3electionpb.Election/Leader"
	Observe  = "/v3electionpb.Election/Observe"
	Resign   = "/v3electionpb.Election/Resign"

	Lock   = "/v3lockpb.Lock/Lock"
	Unlock = "/v3lockpb.Lock/Unlock"

	// These are specific to kvd.
	Usage        = usage.Method
	RaiseVersion = etcdversion.RaiseMethod

	HealthCheck = "/grpc.health.v1.Health/Check"
	HealthList  = "/grpc.health.v1.Health/List"
	HealthWatch = "/grpc.health.v1.Health/Watch"
)

// Kind specifies which sides of a call can send more than one message.
type Kind uint8

// The kinds of RPCs.
const (
	Unknown      Kind = iota // not in the table
	Unary                    // one request, one response
	ServerStream             // one request, a stream of responses
	BidiStream               // streams in both directions
)

// String returns the kind's label value in the grpc_server_* metrics.
func (k Kind) String() string {
	return [...]string{"unknown", "unary", "server_stream", "bidi_stream"}[k]
}

// Method holds the properties of an RPC that both members and proxies need. The zero value
// describes an RPC that is not in the table.
type Method struct {
	Kind       Kind
	Writes     bool // some or all requests modify state
	Idempotent bool // safe to retry on another member if the first does not respond
	Routine    bool // not logged with audit-log = "writes", unless the request is denied
	Priority   admission.Priority
}

// methods has an entry for each RPC. Authorization rules are not here; they belong to the services.
//
// LeaseKeepAlive writes but is routine, because it changes no data. Authenticate and Snapshot do
// not write but are not routine, because they return sensitive data.
var methods = map[string]Method{
	Range:       {Kind: Unary, Idempotent: true, Routine: true},
	RangeStream: {Kind: ServerStream, Routine: true, Priority: admission.PriorityLow},
	Put:         {Kind: Unary, Writes: true},
	DeleteRange: {Kind: Unary, Writes: true},
	Txn:         {Kind: Unary, Writes: true},
	Compact:     {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	Watch: {Kind: BidiStream, Routine: true},

	LeaseGrant:      {Kind: Unary, Writes: true},
	LeaseRevoke:     {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	LeaseKeepAlive:  {Kind: BidiStream, Writes: true, Routine: true},
	LeaseTimeToLive: {Kind: Unary, Idempotent: true, Routine: true},
	LeaseLeases:     {Kind: Unary, Idempotent: true, Routine: true},

	MemberAdd:     {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	MemberRemove:  {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	MemberUpdate:  {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	MemberList:    {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityHigh},
	MemberPromote: {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	Alarm:      {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	Status:     {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityHigh},
	Defragment: {Kind: Unary, Writes: true},
	Hash:       {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityLow},
	HashKV:     {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityLow},
	Snapshot:   {Kind: ServerStream, Priority: admission.PriorityLow},
	MoveLeader: {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},
	Downgrade:  {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	AuthEnable:           {Kind: Unary, Writes: true},
	AuthDisable:          {Kind: Unary, Writes: true},
	AuthStatus:           {Kind: Unary, Idempotent: true, Routine: true},
	Authenticate:         {Kind: Unary, Idempotent: true},
	UserAdd:              {Kind: Unary, Writes: true},
	UserGet:              {Kind: Unary, Idempotent: true, Routine: true},
	UserList:             {Kind: Unary, Idempotent: true, Routine: true},
	UserDelete:           {Kind: Unary, Writes: true},
	UserChangePassword:   {Kind: Unary, Writes: true},
	UserGrantRole:        {Kind: Unary, Writes: true},
	UserRevokeRole:       {Kind: Unary, Writes: true},
	RoleAdd:              {Kind: Unary, Writes: true},
	RoleGet:              {Kind: Unary, Idempotent: true, Routine: true},
	RoleList:             {Kind: Unary, Idempotent: true, Routine: true},
	RoleDelete:           {Kind: Unary, Writes: true},
	RoleGrantPermission:  {Kind: Unary, Writes: true},
	RoleRevokePermission: {Kind: Unary, Writes: true},

	Campaign: {Kind: Unary, Writes: true},
	Proclaim: {Kind: Unary, Writes: true},
	Leader:   {Kind: Unary, Idempotent: true, Routine: true},
	Observe:  {Kind: ServerStream, Routine: true},
	Resign:   {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	Lock:   {Kind: Unary, Writes: true},
	Unlock: {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	Usage:        {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityHigh},
	RaiseVersion: {Kind: Unary, Writes: true, Priority: admission.PriorityHigh},

	HealthCheck: {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityHigh},
	HealthList:  {Kind: Unary, Idempotent: true, Routine: true, Priority: admission.PriorityHigh},
	HealthWatch: {Kind: ServerStream, Routine: true},
}

// MethodOf returns the properties of the named RPC.
func MethodOf(name string) Method { return methods[name] }

// Methods iterates over all RPCs in unspecified order.
func Methods() iter.Seq2[string, Method] { return maps.All(methods) }

// Split splits a full method name of the form /service/method.
func Split(name string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(name, "/"), "/")
	return service, method
}
