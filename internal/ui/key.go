package ui

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api"
	"kvd/internal/base/shell"
	"kvd/internal/client/browse"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

const (
	pageVersions = 20
	leaderWait   = 2 * time.Second // timeout for requests that only the leader can serve
)

// keyRequest requests a key at a revision.
type keyRequest struct {
	Key      browse.Key
	Revision int64         `json:",string"` // 0 for the latest
	Format   browse.Format // of the value; empty selects the best format
	// Known is the mod revision that the browser shows, or 0 if it shows that the key does not exist.
	Known *int64 `json:",string"`
}

type keyResponse struct {
	browse.Version
	browse.Rendering
	Unchanged  bool   `json:"unchanged,omitempty"`      // Known is still current; no other field is set
	Deleted    int64  `json:"deleted,string,omitempty"` // the revision that deleted this version
	Binary     bool   `json:"binary,omitempty"`         // the value is not text
	Kubernetes bool   `json:"kubernetes,omitempty"`
	Writable   bool   `json:"writable,omitempty"`
	ReadOnly   string `json:"readOnly,omitempty"` // why the key is not writable although editing is enabled
}

var errNoKey = &userError{
	status: http.StatusNotFound, Command: "kvctl get KEY --backup TARGET --at TIME",
	Problem: "The key does not exist, and was not deleted recently. " +
		"An older version may be in the history (kvctl history) or in a backup.",
}

// showKey returns a version of a key. For a key that was deleted recently, it returns the last one.
func (s *Server) showKey(ctx context.Context, v api.UIUser, q keyRequest) (resp keyResponse, err error) {
	key := string(q.Key)
	kv, err := browse.Get(ctx, survivors{source{v}}, key, q.Revision)
	missing := errors.Is(err, browse.ErrNoKey)
	if q.Known != nil && (err == nil || missing) && *q.Known == kv.GetModRevision() {
		return keyResponse{Unchanged: true}, nil
	}
	if missing && q.Revision == 0 {
		kv, resp.Deleted, err = lastVersion(ctx, v, key)
	}
	if err != nil {
		return resp, s.explainMissing(err, v, q.Key, q.Revision)
	}
	resp.Version = browse.VersionOf(kv)
	resp.Rendering = browse.Render(kv.Value, q.Format)
	resp.Kubernetes = isKubernetesObject(kv.Value)
	resp.Binary = !browse.IsText(kv.Value)
	if !s.d.AllowEdit {
		return resp, nil
	}
	if err := whyReadOnly(v, key, kv.Value); err != nil {
		resp.ReadOnly = err.Error()
	}
	resp.Writable = resp.ReadOnly == ""
	return resp, nil
}

type compareRequest struct {
	Key    browse.Key
	Left   int64 `json:",string"` // a revision, or 0 for the latest, at which the key need not exist
	Right  int64 `json:",string"`
	Format browse.Format
}

type compareResponse struct {
	browse.Comparison
	LeftVersion  *browse.Version `json:"leftVersion,omitempty"` // nil if the key does not exist
	RightVersion browse.Version  `json:"rightVersion"`
	Read         int64           `json:"read,string"` // the revision at which the left version was read
}

// compareVersions returns two versions of a key for display side by side.
func (s *Server) compareVersions(ctx context.Context, v api.UIUser, q compareRequest) (resp compareResponse, err error) {
	right, err := browse.Get(ctx, survivors{source{v}}, string(q.Key), q.Right)
	if err != nil {
		return resp, s.explainMissing(err, v, q.Key, q.Right)
	}
	resp.RightVersion = browse.VersionOf(right)
	var left []byte
	query := browse.Query{Interval: browse.Single(string(q.Key)), Revision: q.Left}
	resp.Read, err = survivors{source{v}}.Scan(ctx, query, func(kv *mvccpb.KeyValue) bool {
		left = kv.Value
		resp.LeftVersion = new(browse.VersionOf(kv))
		return false
	})
	if err != nil {
		return resp, s.explainMissing(err, v, q.Key, q.Left)
	}
	resp.Comparison = browse.Compare(left, right.Value, q.Format)
	return resp, nil
}

type valueResponse struct {
	Value []byte `json:"value"`
}

// showValue returns the exact bytes of a version, for copying and downloading.
func showValue(ctx context.Context, v api.UIUser, q keyRequest) (valueResponse, error) {
	kv, err := browse.Get(ctx, survivors{source{v}}, string(q.Key), q.Revision)
	return valueResponse{Value: kv.GetValue()}, err
}

// lastVersion returns the version that a key had before its deletion, and the revision of the
// deletion. It searches the last changesRevisions revisions, and otherwise returns browse.ErrNoKey.
func lastVersion(ctx context.Context, v api.UIUser, key string) (_ *mvccpb.KeyValue, deleted int64, _ error) {
	span := spanOf(browse.Single(key))
	keys, err := v.Keys(ctx, span)
	if err != nil {
		return nil, 0, err
	}
	from := mvcc.Revision{Main: max(keys.Revision()-changesRevisions, keys.Compacted()+1, 1)}
	for from.Main <= keys.Revision() {
		events, err := keys.Events(mvcc.EventQuery{Span: span, From: from, Revisions: changesRevisions, Bytes: changesBytes})
		if err != nil {
			return nil, 0, err
		}
		from = events.Next
		for _, group := range events.Groups {
			if n := len(group.Events); n > 0 && group.Events[n-1].Delete() {
				deleted = group.Revision
			}
		}
	}
	if deleted == 0 {
		return nil, 0, browse.ErrNoKey
	}
	kv, err := browse.Get(ctx, source{v}, key, deleted-1)
	return kv, deleted, err
}

// survivors is a source for reading single keys. It can also read at a compacted revision, provided
// that the compaction has kept the version that the key had then. This is needed because the
// browser requests a version by its mod revision, and in a real cluster most keys were last
// modified before the last compaction.
type survivors struct{ source }

// Scan implements browse.Source.
func (s survivors) Scan(ctx context.Context, q browse.Query, visit func(*mvccpb.KeyValue) bool) (int64, error) {
	revision, compacted := s.source.Scan(ctx, q, visit)
	if !errors.Is(compacted, browse.ErrCompacted) {
		return revision, compacted
	}
	keys, err := s.user.Keys(ctx, spanOf(q.Interval))
	if err != nil {
		return 0, err
	}
	found, err := keys.Range(mvcc.Query{Span: spanOf(q.Interval), Revision: keys.Compacted(), MaxMod: q.Revision})
	if err != nil {
		return 0, err
	}
	if len(found.KVs) == 0 {
		return 0, compacted
	}
	kv := &mvccpb.KeyValue{}
	if err := proto.Unmarshal(found.KVs[0], kv); err != nil {
		return 0, err
	}
	visit(kv)
	return q.Revision, nil
}

// explainMissing completes an error that says that a key or a revision is missing. It states how far that is
// known, and fills in the command that reads the key from a backup. Only administrators see the backup target.
func (s *Server) explainMissing(err error, v api.UIUser, key browse.Key, revision int64) error {
	noKey := errors.Is(err, browse.ErrNoKey)
	if !noKey && !errors.Is(err, browse.ErrCompacted) {
		return err
	}
	failure := *toUserError(err)
	switch {
	case noKey && revision > 0:
		return &userError{status: http.StatusNotFound, Problem: fmt.Sprintf("The key did not exist at revision %d.", revision)}
	case noKey && !s.d.HasLeader():
		failure.Problem = "This member does not have the key, but it has no leader, so its data may be stale."
	case revision > 0:
		failure.Command = strings.Replace(failure.Command, "REVISION", strconv.FormatInt(revision, 10), 1)
	}
	if targets := s.d.Backup.Targets; len(targets) > 0 && v.Admin() {
		arguments := slices.Concat(targets[:1], s.d.Backup.keyFlags())
		failure.Command = strings.Replace(failure.Command, " TARGET", " "+shell.Quote(arguments...), 1)
	}
	return failure.about(key)
}

func showHistory(ctx context.Context, v api.UIUser, q keyRequest) (browse.VersionPage, error) {
	return browse.Versions(ctx, survivors{source{v}}, string(q.Key), q.Revision, pageVersions)
}

type leaseRequest struct{ Lease string }

// leaseResponse holds a lease's TTLs in seconds.
type leaseResponse struct {
	Granted int64  `json:"granted"`        // 0 if the lease no longer exists
	Left    *int64 `json:"left,omitempty"` // nil if no leader responded
}

// showLease returns a lease's TTLs. As in the API, any user may query any lease.
func (s *Server) showLease(ctx context.Context, v api.UIUser, q leaseRequest) (leaseResponse, error) {
	id, err := strconv.ParseInt(q.Lease, 16, 64)
	if err != nil {
		return leaseResponse{}, errMalformed
	}
	held, ok := s.d.View().Leases.Lease(lease.ID(id))
	if !ok {
		return leaseResponse{}, nil
	}
	resp := leaseResponse{Granted: held.TTL}
	ctx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	if left, err := v.TimeToLive(ctx, id); err == nil {
		resp.Left = new(max(left, 0))
	}
	return resp, nil
}
