package keys

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/api/apierror"
	"kvd/internal/base/bounded"
	"kvd/internal/client/browse"
)

// UnsavedError means that an edit could not be saved in the cluster, and has been kept in a file.
type UnsavedError struct {
	Err   error
	File  string
	Lease int64 // of the key that was edited
}

func (e *UnsavedError) Error() string { return fmt.Sprintf("%v; your edit is in %s", e.Err, e.File) }

// Unwrap returns the reason why the edit was not saved.
func (e *UnsavedError) Unwrap() error { return e.Err }

// Edit writes a key's value to a private file below dir, calls editor, and saves the result with the
// same lease unless the key has changed in the meantime. It creates the key if it does not exist.
// It returns the old and the new value if it wrote the key, and nil otherwise.
//
// The value may be secret, so Edit deletes the file and the editor's backups unless it returns an
// UnsavedError.
func (c Cluster) Edit(ctx context.Context, key, dir string, editor func(file string) error) (saved *Difference, err error) {
	kv, err := browse.Get(ctx, c, key, 0)
	if err != nil && !errors.Is(err, browse.ErrNoKey) {
		return nil, err
	}
	if !browse.IsText(kv.GetValue()) {
		return nil, errors.New(`the value is binary, and an editor could damage it; use "kvctl get --raw" and "kvctl put --file"`)
	}
	dir, err = os.MkdirTemp(dir, "kvctl-edit-")
	if err != nil {
		return nil, err
	}
	defer func() {
		if _, keep := errors.AsType[*UnsavedError](err); !keep {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}()
	// The extension lets the editor recognize the syntax.
	file := filepath.Join(dir, "value"+regexp.MustCompile(`^\.\w{1,10}$`).FindString(path.Ext(key)))
	if err := os.WriteFile(file, kv.GetValue(), 0o600); err != nil {
		return nil, err
	}
	failure := editor(file)
	value, err := bounded.ReadFileUpTo(file, bounded.MessageBytes)
	if err != nil {
		return nil, errors.Join(failure, err)
	}
	value = withoutAddedNewline(kv.GetValue(), value)
	switch {
	case bytes.Equal(value, kv.GetValue()):
		return nil, failure
	case len(value) == 0:
		return nil, errors.Join(failure, errors.New(`the file is empty, so the key was not changed; `+
			`use "kvctl put" to store an empty value`))
	case failure == nil:
		// An interrupt that was meant for the editor must not cancel the write.
		failure = c.swap(context.WithoutCancel(ctx), key, kv, value)
	}
	if failure == nil {
		return &Difference{Key: browse.Key(key), Change: Changed, Old: string(kv.GetValue()), New: string(value)}, nil
	}
	// If this fails, the file merely keeps the editor's final newline.
	_ = os.Truncate(file, int64(len(value)))
	return nil, &UnsavedError{Err: failure, File: file, Lease: kv.GetLease()}
}

// BrokenJSON returns the syntax error in the new value if the old value was a JSON object or array.
func (d *Difference) BrokenJSON() error {
	if strings.IndexAny(strings.TrimSpace(d.Old), "{[") != 0 || !json.Valid([]byte(d.Old)) {
		return nil
	}
	err := json.Unmarshal([]byte(d.New), new(json.RawMessage))
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Errorf("line %d: %w", 1+strings.Count(d.New[:max(syntax.Offset-1, 0)], "\n"), err)
	}
	return err
}

// withoutAddedNewline removes the final newline that most editors add, if the old value had none.
// If the old value was empty or missing and the edited value has several lines, the newline is
// kept.
func withoutAddedNewline(old, edited []byte) []byte {
	text, cut := bytes.CutSuffix(edited, []byte("\n"))
	if !cut || bytes.HasSuffix(old, []byte("\n")) || len(old) == 0 && bytes.Contains(text, []byte("\n")) {
		return edited
	}
	// The added newline is LF or CRLF. If the old value ended in CR, keep that CR instead of
	// mistaking it for part of a CRLF.
	if bytes.HasSuffix(old, []byte("\r")) && !bytes.HasSuffix(text, []byte("\r\r")) || bytes.Equal(text, old) {
		return text
	}
	return bytes.TrimSuffix(text, []byte("\r"))
}

// swap writes a key unless it has changed since it was read. The old argument is the version that
// was read, or nil if the key did not exist.
func (c Cluster) swap(ctx context.Context, key string, old *mvccpb.KeyValue, value []byte) error {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	var keepLease []clientv3.OpOption
	if old != nil { // Naming the lease would require permission to write all of its keys.
		keepLease = append(keepLease, clientv3.WithIgnoreLease())
	}
	response, err := c.Client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", old.GetModRevision())).
		Then(clientv3.OpPut(key, string(value), keepLease...)).
		Else(clientv3.OpGet(key, clientv3.WithCountOnly())).Commit()
	if err == nil && !response.Succeeded {
		if old.GetLease() != 0 && response.Responses[0].GetResponseRange().GetCount() == 0 {
			return errors.New("the key's lease ended, or another client deleted the key, while you were editing it")
		}
		return errors.New("another client changed or deleted the key while you were editing it")
	}
	if errors.Is(err, context.DeadlineExceeded) || isTransient(err) && !apierror.IsRateLimit(err) {
		return fmt.Errorf("%w, so the edit may or may not have been saved", err)
	}
	return err
}
