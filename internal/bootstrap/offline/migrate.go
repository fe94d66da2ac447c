package offline

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/versionpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/bootstrap"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// oldestStorageVersion is the oldest supported storage version. firstRecordedVersion is the first storage
// version that a database records.
var (
	oldestStorageVersion = member.Version{Major: 3, Minor: 5}
	firstRecordedVersion = member.Version{Major: 3, Minor: 6}
)

// Migration changes the storage version of a stopped member's database to that of another etcd
// version.
type Migration struct {
	Member bootstrap.Options
	Target member.Version // 3.5 or later
	Force  bool           // set the version even if the checks fail
}

// Migrated is the result of a migration.
type Migrated struct {
	From    member.Version
	Refused error // the error that Force overrode, if any
}

// Run performs the migration. Before a downgrade, it checks that the target version can read the
// WAL.
func (m *Migration) Run(o Options) (done Migrated, err error) {
	defer func() { err = datadir.Explain(err) }()
	file, release, err := o.openForWriting(context.Background(), m.Member, store.Options{})
	if err != nil {
		return done, err
	}
	defer func() { err = errors.Join(err, release()) }()
	consistent, from, err := storageVersionOf(file)
	done.From = from
	if err != nil || from.Compare(m.Target) == 0 {
		return done, err
	}
	if err := m.checkAllowed(from, m.Member.Paths().Log); err != nil {
		if !m.Force {
			return done, err
		}
		done.Refused = err
	}
	batch := &store.Batch{}
	if m.Target.Compare(firstRecordedVersion) < 0 {
		batch.Delete(store.Meta, []byte(state.StorageVersion))
	} else {
		batch.Put(store.Meta, []byte(state.StorageVersion), []byte(m.Target.String()))
	}
	return done, file.Commit(consistent, batch)
}

// storageVersionOf returns a database's consistent index and storage version.
func storageVersionOf(file *store.File) (at store.ConsistentIndex, v member.Version, err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return at, v, err
	}
	defer reader.Close()
	at = reader.ConsistentIndex()
	switch row := reader.Value(store.Meta, []byte(state.StorageVersion)); {
	case row != nil:
		v, err = member.ParseVersion(string(row))
		return at, v, err
	case at.Term == 0:
		return at, v, errors.New("cannot detect storage schema version: missing term information; " +
			"start a data directory from etcd 3.4 or older once with etcd 3.5")
	}
	return at, oldestStorageVersion, nil
}

// checkAllowed returns an error if a database cannot be migrated from the given version to m.Target.
func (m *Migration) checkAllowed(from member.Version, log string) error {
	to := m.Target
	if from.Major != to.Major {
		return errors.New("cannot create migration plan: changing major storage version is not supported")
	}
	last := state.ClusterVersion.Line()
	if to.Compare(last) > 0 && from.Compare(to) < 0 {
		next := member.Version{Major: last.Major, Minor: last.Minor + 1}
		return fmt.Errorf("cannot create migration plan: version %q is not supported", next)
	}
	if from.Line().Compare(last) > 0 {
		return fmt.Errorf("cannot create migration plan: version %q is not supported", from.Line())
	}
	if to.Compare(from) > 0 {
		return nil
	}
	needed, err := oldestReader(log)
	if err != nil {
		return err
	}
	if to.Compare(needed) < 0 {
		return fmt.Errorf("cannot downgrade storage, WAL contains newer entries, "+
			"as the target version (%s) is lower than the version (%s) detected from WAL logs", to, needed)
	}
	return nil
}

// oldestReader returns the oldest etcd version that can read the WAL entries after the last
// snapshot.
func oldestReader(dir string) (needed member.Version, err error) {
	health, err := wal.Check(dir, wal.Options{})
	if err != nil {
		return needed, err
	}
	fields := versionedFields{}
	err = wal.Dump(dir, func(r wal.Record) error {
		isReplayed := r.Kind == wal.KindEntry && r.Entry.GetIndex() > health.Start.Index
		isCommand := r.Entry.GetType() == raftpb.EntryNormal && len(r.Entry.GetData()) > 0
		if !isReplayed || !isCommand {
			return nil
		}
		request, legacy, err := state.Decode(r.Entry.GetData())
		if err != nil {
			return fmt.Errorf("entry %d: %w", r.Entry.GetIndex(), err)
		}
		if legacy != nil {
			return nil // written by an older version
		}
		if test := request.GetDowngradeVersionTest(); test != nil {
			v, err := member.ParseVersion(test.GetVer())
			if err != nil {
				return fmt.Errorf("entry %d: %w", r.Entry.GetIndex(), err)
			}
			needed = newer(needed, v)
		}
		needed = newer(needed, fields.readerOf(request.ProtoReflect()))
		return nil
	})
	return needed, err
}

func newer(a, b member.Version) member.Version {
	if a.Compare(b) < 0 {
		return b
	}
	return a
}

// versionedFields remembers, for each type of message, the fields that have a version or may contain
// one. Reading the protobuf annotations takes longer than decoding a request.
type versionedFields map[protoreflect.MessageDescriptor][]versionedField

type versionedField struct {
	protoreflect.FieldDescriptor
	since member.Version // zero without an annotation
}

func (known versionedFields) of(message protoreflect.MessageDescriptor) []versionedField {
	fields, ok := known[message]
	if ok {
		return fields
	}
	for i := range message.Fields().Len() {
		field := versionedField{FieldDescriptor: message.Fields().Get(i)}
		since, _ := proto.GetExtension(field.Options(), versionpb.E_EtcdVersionField).(string)
		if v, err := member.ParseVersion(since); err == nil {
			field.since = v
		}
		if since != "" || field.Message() != nil {
			fields = append(fields, field)
		}
	}
	known[message] = fields
	return fields
}

// readerOf returns the oldest etcd version that knows all fields set in a message, according to the
// protobuf annotations.
func (known versionedFields) readerOf(m protoreflect.Message) (needed member.Version) {
	for _, field := range known.of(m.Descriptor()) {
		if !m.Has(field.FieldDescriptor) {
			continue
		}
		needed = newer(needed, field.since)
		switch value := m.Get(field.FieldDescriptor); {
		case field.Message() == nil || field.IsMap():
		case field.IsList():
			for i := range value.List().Len() {
				needed = newer(needed, known.readerOf(value.List().Get(i).Message()))
			}
		default:
			needed = newer(needed, known.readerOf(value.Message()))
		}
	}
	return needed
}
