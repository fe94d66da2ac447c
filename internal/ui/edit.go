package ui

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"regexp"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/api"
	"kvd/internal/client/browse"
)

// editBytes is the size of the largest value that can be edited as text.
const editBytes = 256 << 10

var (
	errEditingOff = &userError{
		status:  http.StatusForbidden,
		Problem: "Editing is disabled. An operator can enable it with the option allow-ui-edit.",
	}
	errNoWrite = &userError{
		status: http.StatusForbidden, Command: "kvctl role grant-permission ROLE --prefix readwrite PREFIX",
		Problem: "Your roles cannot change these keys. " +
			"Read and write permission is required, which an administrator can grant.",
	}
	errConflict = &userError{
		status: http.StatusConflict,
		Problem: "Nothing was changed, because another client has written in the meantime. " +
			"Open the view again to see the current data.",
	}
	errNoLeader = &userError{
		status: http.StatusServiceUnavailable, Command: "kvctl doctor",
		Problem: "Nothing was changed, because this member has no leader.",
	}
	errBareBackslash = &userError{
		status:  http.StatusBadRequest,
		Problem: `The text has a backslash that begins no escape. Write each backslash as \\, or turn escapes off.`,
	}
	errTooLarge = &userError{
		status: http.StatusRequestEntityTooLarge, Command: "kvctl edit KEY",
		Problem: "Values above 256 KiB cannot be edited in the web UI.",
	}
)

// editing wraps a handler that changes keys or prepares a change. The wrapper rejects the request
// unless editing is enabled, and runs one such request at a time.
func editing[Q, A any](s *Server, handle viewFunc[Q, A]) viewFunc[Q, A] {
	if !s.d.AllowEdit {
		return func(context.Context, api.UIUser, Q) (resp A, _ error) { return resp, errEditingOff }
	}
	handle = reads(s.writing, handle) // its retries are safe, because every write is conditional
	return func(ctx context.Context, v api.UIUser, request Q) (resp A, _ error) {
		if !s.d.API.CaughtUp() { // The write would wait for that until editTimeout.
			return resp, errNotCaughtUp
		}
		ctx, cancel := context.WithTimeout(ctx, editTimeout)
		defer cancel()
		return handle(ctx, v, request)
	}
}

// whyReadOnly returns the reason why the user cannot change a key that has the given value, or nil.
func whyReadOnly(v api.UIUser, key string, value []byte) error {
	if !v.MayWrite(spanOf(browse.Single(key))) {
		return errNoWrite
	}
	return checkNotKubernetes(key, value)
}

type draftRequest struct{ Key browse.Key }

// draft is a value as text that a browser's text field preserves exactly.
type draft struct {
	Text     string `json:"text"`
	Escaped  bool   `json:"escaped"`         // Text is escaped like a key, except that newlines and tabs are kept
	CRLF     bool   `json:"crlf"`            // each newline in Text stands for CRLF
	Revision int64  `json:"revision,string"` // of the version that is edited; 0 if the key does not exist
}

// draftOf converts a value to text. A text field turns CRLF into LF, and JSON cannot carry invalid
// UTF-8, so a value with any unprintable byte is escaped. The exception is otherwise printable text
// in which every line ends with CRLF: its draft has LF line endings and the CRLF flag set.
func draftOf(value string) draft {
	d := draft{Text: value}
	if lines := strings.Count(value, "\n"); lines > 0 && strings.Count(value, "\r\n") == lines {
		d = draft{Text: strings.ReplaceAll(value, "\r\n", "\n"), CRLF: true}
	}
	if browse.EscapeLines(d.Text) != d.Text {
		return draft{Text: browse.EscapeValue(value), Escaped: true}
	}
	return d
}

// value reverses draftOf. It rejects an escaped draft with a backslash that the user has not doubled, as
// in a pasted C:\temp\x64, because only a part of that text would be stored literally.
func (d draft) value() ([]byte, error) {
	text := d.Text
	if d.CRLF {
		text = strings.ReplaceAll(text, "\n", "\r\n")
	}
	if !d.Escaped {
		return []byte(text), nil
	}
	escape := regexp.MustCompile(`\\\\|\\x[[:xdigit:]]{2}`)
	if strings.Contains(escape.ReplaceAllString(text, ""), `\`) {
		return nil, errBareBackslash
	}
	return []byte(browse.Unescape(text)), nil
}

func showDraft(ctx context.Context, v api.UIUser, q draftRequest) (draft, error) {
	kv, err := editable(ctx, v, q.Key)
	if err != nil {
		return draft{}, err
	}
	d := draftOf(string(kv.Value))
	d.Revision = kv.ModRevision
	return d, nil
}

// editable is like changeable, but also requires that the user can see the whole value.
func editable(ctx context.Context, v api.UIUser, key browse.Key) (*mvccpb.KeyValue, error) {
	kv, err := changeable(ctx, v, key)
	if err == nil && len(kv.Value) > editBytes {
		return nil, errTooLarge.about(key)
	}
	return kv, err
}

// changeable returns the current version of a key if the user may change it. For a key that does
// not exist, the result has only the key.
func changeable(ctx context.Context, v api.UIUser, key browse.Key) (*mvccpb.KeyValue, error) {
	if key == "" {
		return nil, errMalformed
	}
	if err := v.CheckWrite(ctx, spanOf(browse.Single(string(key)))); err != nil {
		return nil, errNoWrite
	}
	kv, err := browse.Get(ctx, source{v}, string(key), 0)
	if errors.Is(err, browse.ErrNoKey) {
		kv = &mvccpb.KeyValue{Key: []byte(key)}
		err = nil
	}
	if err != nil {
		return nil, err
	}
	return kv, checkNotKubernetes(string(key), kv.Value)
}

// written is the result of a write.
type written struct {
	Revision int64 `json:"revision,string"`
	Deleted  bool  `json:"deleted,omitempty"`
	Count    int64 `json:"count,omitempty"` // keys that were deleted by prefix
}

type putRequest struct {
	Key browse.Key
	draft
}

// putReview compares a key's current value with the bytes that a put would store.
type putReview struct {
	browse.Comparison
	Key      browse.Key `json:"key"`             // as it will be shown, which may differ from how it was typed
	Revision int64      `json:"revision,string"` // of the current version; 0 if the key does not exist
	Bytes    int        `json:"bytes"`           // of the new value
}

func reviewPut(ctx context.Context, v api.UIUser, q putRequest) (putReview, error) {
	current, err := editable(ctx, v, q.Key)
	if err != nil {
		return putReview{}, err
	}
	value, err := q.value()
	if err != nil {
		return putReview{}, err
	}
	return putReview{
		Comparison: browse.CompareExactly(current.Value, value), Key: q.Key, Revision: current.ModRevision, Bytes: len(value),
	}, nil
}

func (s *Server) putKey(ctx context.Context, v api.UIUser, q putRequest) (written, error) {
	current, err := editable(ctx, v, q.Key)
	if err != nil {
		return written{}, err
	}
	value, err := q.value()
	if err != nil {
		return written{}, err
	}
	return s.swap(ctx, v, current, q.Revision, &mvccpb.KeyValue{Value: value})
}

// changeRequest deletes or restores a key.
type changeRequest struct {
	Key      browse.Key
	Revision int64 `json:",string"` // of the version that the user has seen; 0 if the key did not exist
	Source   int64 `json:",string"` // the revision to restore
	Absent   int64 `json:",string"` // if Revision is 0, the revision at which the user has seen that the key did not exist
}

func (s *Server) deleteKey(ctx context.Context, v api.UIUser, q changeRequest) (written, error) {
	current, err := changeable(ctx, v, q.Key)
	if err != nil {
		return written{}, err
	}
	return s.swap(ctx, v, current, q.Revision, nil)
}

// restoreKey gives a key the value that it had at a revision, or deletes it if it did not exist
// then. The value is copied from the history and does not pass through the browser.
func (s *Server) restoreKey(ctx context.Context, v api.UIUser, q changeRequest) (written, error) {
	if q.Source <= 0 {
		return written{}, errMalformed
	}
	current, err := changeable(ctx, v, q.Key)
	if err != nil {
		return written{}, err
	}
	old, err := browse.Get(ctx, survivors{source{v}}, string(q.Key), q.Source)
	if err != nil && !errors.Is(err, browse.ErrNoKey) {
		return written{}, s.explainMissing(err, v, q.Key, q.Source)
	}
	if old != nil && q.Revision == 0 {
		return s.recreateKey(ctx, v, old, q.Absent)
	}
	return s.swap(ctx, v, current, q.Revision, old)
}

// swap sets a key to next.Value, or deletes the key if next is nil. It does so only if the key's
// mod revision still equals the parameter "seen", the revision that the user last saw. An existing
// key keeps its lease.
//
// The caller has checked that the user may change the version passed as "current". The transaction
// compares that version's mod revision, so it replaces only the version that was checked, even if
// this member's data is stale.
func (s *Server) swap(
	ctx context.Context, v api.UIUser, current *mvccpb.KeyValue, seen int64, next *mvccpb.KeyValue,
) (written, error) {
	if current.ModRevision != seen || next == nil && seen == 0 {
		return written{}, errConflict
	}
	op := deleteOp(browse.Single(string(current.Key)))
	if next != nil {
		if err := checkNotKubernetes(string(current.Key), next.Value); err != nil {
			return written{}, err
		}
		op = putOp(&pb.PutRequest{Key: current.Key, Value: next.Value, IgnoreLease: seen != 0})
	}
	unchanged := compareMod(browse.Single(string(current.Key)), pb.Compare_EQUAL, seen)
	response, err := s.commit(ctx, v, &pb.TxnRequest{Compare: []*pb.Compare{unchanged}, Success: []*pb.RequestOp{op}})
	return written{Revision: response.GetHeader().GetRevision(), Deleted: next == nil}, err
}

// commit runs a transaction as the user. It returns errConflict if a comparison fails.
func (s *Server) commit(ctx context.Context, v api.UIUser, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
	if !s.d.HasLeader() {
		return nil, errNoLeader
	}
	response, err := v.Txn(ctx, txn)
	if err != nil {
		return nil, writeError(err)
	}
	if !response.Succeeded {
		return nil, errConflict
	}
	s.d.Logger.Info("a user changed keys in the web UI",
		"user", v.Name(), "remote", v.Address(), "revision", response.GetHeader().GetRevision())
	return response, nil
}

func compareMod(keys browse.Interval, result pb.Compare_CompareResult, revision int64) *pb.Compare {
	key, end := keys.Range()
	return &pb.Compare{
		Key:         key,
		RangeEnd:    end,
		Target:      pb.Compare_MOD,
		Result:      result,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: revision},
	}
}

func putOp(put *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
}

func deleteOp(keys browse.Interval) *pb.RequestOp {
	key, end := keys.Range()
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key, RangeEnd: end}},
	}
}

// kubernetesPrefix is the default prefix of the API server's keys. The API server fails to list a
// resource if it finds a value there that is not one of its objects, so the web UI rejects even new
// keys.
const kubernetesPrefix = "/registry/"

// kubernetesCompactionKey is the key through which the API servers coordinate compactions.
const kubernetesCompactionKey = "compact_rev_key"

// checkNotKubernetes returns an error if a key or its value belongs to Kubernetes.
func checkNotKubernetes(key string, value []byte) error {
	if !strings.HasPrefix(key, kubernetesPrefix) && key != kubernetesCompactionKey && !isKubernetesObject(value) {
		return nil
	}
	return &userError{
		status:  http.StatusForbidden,
		Problem: browse.Escape(key) + " belongs to Kubernetes, whose objects are read-only here. Change them with kubectl.",
	}
}

// isKubernetesObject reports whether a value is in one of the API server's storage formats:
// protobuf, encrypted, CBOR or JSON. JSON counts only if it has a UID, which tells it apart from a
// manifest that an application has stored.
func isKubernetesObject(value []byte) bool {
	const selfDescribedCBOR = "\xd9\xd9\xf7"
	switch {
	case bytes.HasPrefix(value, []byte("k8s\x00")), bytes.HasPrefix(value, []byte("k8s:enc:")):
		return true
	case !bytes.Contains(value, []byte("apiVersion")):
		return false
	case bytes.HasPrefix(value, []byte(selfDescribedCBOR)):
		return true
	}
	var object struct {
		APIVersion, Kind string
		Metadata         struct{ UID string }
	}
	return json.Unmarshal(value, &object) == nil && object.APIVersion != "" && object.Kind != "" && object.Metadata.UID != ""
}
