package offline

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/shell"
	"kvd/internal/bootstrap"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// checker collects the findings of one check.
type checker struct {
	Report
	options *Options
	remedy  string // the remedy to suggest for damage

	health     *wal.Health // nil if the WAL is missing or unreadable
	read       bool        // the database could be read
	consistent store.ConsistentIndex
	members    []member.Member
}

// knownBuckets lists the buckets that a member creates.
var knownBuckets = []store.Bucket{
	store.Alarm, store.Auth, store.AuthRoles, store.AuthUsers, store.Cluster, store.Key,
	store.Lease, store.Members, store.MembersRemoved, store.Meta,
}

// checkDatabase checks the file's pages and then their content. It reports damage as findings, and
// returns an error only if the check cannot run.
func (c *checker) checkDatabase(ctx context.Context) (err error) {
	file, err := c.options.open(ctx, c.Database)
	switch damage, damaged := errors.AsType[*store.CorruptError](err); {
	case damaged:
		c.add(SeverityError, c.Database, c.remedy, "%s", damage.Reason)
		return nil
	case errors.Is(err, errEmpty):
		c.add(SeverityError, c.Database, c.remedy, "it %v", errEmpty)
		return nil
	case err != nil:
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	c.Size = file.Size()
	if damage := file.FreelistDamage(); damage != nil {
		c.add(SeverityWarning, c.Database, "check the disk; kvd rebuilds the freelist when it starts or restores from this file",
			"the freelist is damaged, which affects no data: %v", damage)
	}
	if err := c.checkContents(ctx, file); err != nil {
		if ctx.Err() != nil {
			return err
		}
		c.add(SeverityError, c.Database, c.remedy, "%s", reasonOf(err))
	}
	return nil
}

func (c *checker) checkContents(ctx context.Context, file *store.File) (err error) {
	defer store.Catch(&err)
	reader, err := file.Read()
	if err != nil {
		return err
	}
	defer reader.Close()
	buckets, err := file.Buckets()
	if err != nil {
		return err
	}
	for _, name := range []store.Bucket{store.Key, store.Meta} {
		if !slices.Contains(buckets, name) {
			c.add(SeverityError, c.Database, "check where the file came from", "%v: it has no bucket %q", ErrForeign, name)
			return nil
		}
	}
	for _, name := range buckets {
		if !slices.Contains(knownBuckets, name) {
			c.add(SeverityNote, c.bucket(name), "", "this version does not know the bucket")
		}
	}
	c.read = true
	c.checkMeta(reader)
	c.checkCluster(reader)
	leases := c.checkLeases(reader)
	c.checkAlarms(reader)
	c.checkUsers(reader)
	return c.checkKeyspace(ctx, file, reader, leases)
}

func (c *checker) bucket(name store.Bucket) string { return fmt.Sprintf("bucket %s", name) }

// checkMeta checks the consistent index, the term and the storage version.
func (c *checker) checkMeta(r store.Reader) {
	c.consistent = bootstrap.ConsistentIndexOf(r)
	c.Applied = c.consistent.Index
	for _, name := range []string{store.IndexKey, store.TermKey} {
		if v := r.Value(store.Meta, []byte(name)); v != nil && len(v) != 8 {
			c.add(SeverityError, c.bucket(store.Meta), c.remedy, "record %s has %d bytes instead of 8", name, len(v))
		}
	}
	if v := r.Value(store.Meta, []byte(state.StorageVersion)); v != nil {
		c.Version = string(v)
	}
	if err := bootstrap.CheckVersion(r, c.Database); err != nil {
		c.add(SeverityError, c.bucket(store.Meta), remedyVersion,
			"the storage version is %q, which this version of kvd does not support", c.Version)
	}
}

func (c *checker) checkCluster(r store.Reader) {
	loaded, err := member.Load(r)
	if err != nil {
		c.add(SeverityError, c.bucket(store.Members), c.remedy, "%v", err)
		return
	}
	c.members = loaded.Members()
	c.Members = len(c.members)
	if v := loaded.ClusterVersion(); v.Line().Compare(state.ClusterVersion) > 0 {
		c.add(SeverityError, c.bucket(store.Cluster), remedyVersion,
			"the cluster version is %s, but this binary supports only %s", v, state.ClusterVersion)
	}
	if len(c.members) > 0 && !slices.ContainsFunc(c.members, func(m member.Member) bool { return !m.Learner }) {
		c.add(SeverityError, c.bucket(store.Members), c.remedy, "the cluster has no voting member")
	}
}

func (c *checker) checkLeases(r store.Reader) *lease.Leases {
	loaded, err := lease.Load(r)
	if err != nil {
		c.add(SeverityError, c.bucket(store.Lease), c.remedy, "%v", err)
		return nil
	}
	r.Scan(store.Lease, nil, nil, func(key, _ []byte) bool {
		if len(key) != 8 {
			c.add(SeverityError, c.bucket(store.Lease), c.remedy, "record %x is not a lease", key)
		} else if _, ok := loaded.Now().Lease(lease.ID(binary.BigEndian.Uint64(key))); !ok {
			c.add(SeverityError, c.bucket(store.Lease), c.remedy, "record %x contains a different lease", key)
		}
		return true
	})
	c.Leases = loaded.Now().Len()
	return loaded
}

func (c *checker) checkAlarms(r store.Reader) {
	r.Scan(store.Alarm, nil, nil, func(key, _ []byte) bool {
		var a pb.AlarmMember
		if err := proto.Unmarshal(key, &a); err != nil {
			c.add(SeverityError, c.bucket(store.Alarm), c.remedy, "record %x: %v", key, err)
			return true
		}
		remedy := "free space (compact, then defragment), then run 'kvctl alarm disarm'"
		if a.Alarm == pb.AlarmType_CORRUPT {
			remedy = "replace the members whose data differs (kvd member rejoin), then run 'kvctl alarm disarm'"
		}
		c.add(SeverityWarning, c.bucket(store.Alarm), remedy, "the alarm %v of member %s is active", a.Alarm, member.ID(a.MemberID))
		return true
	})
}

func (c *checker) checkUsers(r store.Reader) {
	loaded, err := auth.Load(r)
	if err != nil {
		c.add(SeverityError, c.bucket(store.Auth), c.remedy, "%v", err)
	}
	roles := map[string]bool{}
	r.Scan(store.AuthRoles, nil, nil, func(key, value []byte) bool {
		var role authpb.Role
		if err := proto.Unmarshal(value, &role); err != nil || string(role.Name) != string(key) {
			c.add(SeverityError, c.bucket(store.AuthRoles), c.remedy,
				"role %q cannot be read: its record contains %q (%v)", key, role.Name, err)
		}
		roles[string(key)] = true
		return true
	})
	root := false
	r.Scan(store.AuthUsers, nil, nil, func(key, value []byte) bool {
		user, err := auth.DecodeUser(value)
		if err != nil || string(user.GetName()) != string(key) {
			c.add(SeverityError, c.bucket(store.AuthUsers), c.remedy,
				"user %q cannot be read: its record contains %q (%v)", key, user.GetName(), err)
			return true
		}
		for _, role := range user.Roles {
			root = root || role == "root"
			if !roles[role] && role != "root" {
				c.add(SeverityWarning, c.bucket(store.AuthUsers), "kvctl user revoke-role "+shell.Quote(string(key), role),
					"user %q has the role %q, which does not exist", key, role)
			}
		}
		return true
	})
	if err == nil && loaded.Now().Enabled() && !root {
		c.add(SeverityError, c.bucket(store.Auth), c.remedy, "authentication is enabled, but no user has the root role")
	}
}

// checkKeyspace checks the rows of the key bucket. It then builds the key index as a member would, and
// checks that the index agrees with the rows.
func (c *checker) checkKeyspace(ctx context.Context, file *store.File, r store.Reader, leases *lease.Leases) error {
	k := newKeyChecker(c, leases)
	if err := k.readCompaction(r); err != nil {
		c.add(SeverityError, c.bucket(store.Meta), c.remedy, "%v", err)
		return nil
	}
	total := c.Size
	read := int64(0)
	dropped := int64(0)
	var stop error
	r.Scan(store.Key, nil, nil, func(key, value []byte) bool {
		k.checkRow(key, value)
		read += int64(len(key) + len(value))
		if read-dropped < dropEvery {
			return true
		}
		dropped = read
		c.options.progress("checking the keys", min(read, total), total)
		stop = errors.Join(ctx.Err(), file.DropCache())
		return stop == nil
	})
	if stop != nil {
		return stop
	}
	c.Revision = max(k.last.Main, k.compacted, 1)
	c.Compacted = k.compacted
	c.Rows = k.rows
	c.Keys = k.end()
	if k.errors > 0 {
		return nil
	}
	return k.checkIndex(file, r)
}
