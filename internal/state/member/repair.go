package member

import (
	"fmt"
	"slices"

	"kvd/internal/storage/store"
)

// Repair makes the stored membership match the Raft log at the same index, and adds the
// necessary changes to rows. It returns a description of each difference.
//
// It keeps the stored cluster version and a member's stored attributes if the log lacks them,
// because a snapshot restore writes them only to the database.
func (ms *Members) Repair(log View, rows *store.Batch) (differences []string) {
	stored := ms.View()
	ms.current = &membership{removed: log.membership.removed, version: stored.membership.version, downgrade: stored.membership.downgrade}
	differ := func(format string, args ...any) { differences = append(differences, fmt.Sprintf(format, args...)) }
	for _, m := range log.Members() {
		row, known := stored.Member(m.ID)
		if known && len(m.ClientURLs) == 0 {
			m.Name = row.Name
			m.ClientURLs = row.ClientURLs
		}
		ms.put(m, rows)
		switch was, is := string(mustJSON(row)), string(mustJSON(m)); {
		case !known:
			differ("added member %s: %s", m.ID, is)
		case was != is:
			differ("changed member %s from %s to %s", m.ID, was, is)
		}
	}
	for _, row := range stored.Members() {
		if _, known := log.Member(row.ID); !known {
			rows.Delete(store.Members, []byte(row.ID.String()))
			differ("deleted member %s: %s", row.ID, mustJSON(row))
		}
	}
	if !slices.Equal(stored.RemovedIDs(), log.RemovedIDs()) {
		for _, id := range stored.RemovedIDs() {
			rows.Delete(store.MembersRemoved, []byte(id.String()))
		}
		for _, id := range log.RemovedIDs() {
			rows.Put(store.MembersRemoved, []byte(id.String()), []byte(removedValue))
		}
		differ("changed the removed members from %v to %v", stored.RemovedIDs(), log.RemovedIDs())
	}
	if v := log.ClusterVersion(); v.Known() && v != stored.ClusterVersion() {
		ms.SetVersion(v, rows)
		differ("changed the cluster version from %s to %s", stored.ClusterVersion(), v)
	}
	ms.WriteConfState(rows)
	return differences
}
