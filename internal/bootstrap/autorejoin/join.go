package autorejoin

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/health"
	"kvd/internal/pki"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
)

// join prepares the data directory for the first start of the new member. As in "kvd member
// rejoin", the rejoin file is written before the data is moved.
func (r *Recovery) join(a response) error {
	i := a.Decision.Intent
	old, err := bootstrap.Inspect(r.Member)
	if err != nil {
		return err
	}
	defer old.Release()
	next := &bootstrap.Rejoin{Member: i.New, Name: r.Member.Name, Promote: i.Promote, Command: command}
	for _, p := range pki.PeersOf(a.Peer.Members, i.New, r.Member.Name) {
		next.Cluster = append(next.Cluster, bootstrap.Seed(p))
	}
	if err := next.Write(r.Member.DataDir); err != nil {
		return err
	}
	aside, err := old.SetAside(bootstrap.AsideMark + old.AsideDate(time.Now(), r.Member.DataDir))
	if err != nil {
		return err
	}
	if r.BuiltinCA {
		if err := r.install(a.Certificates, r.newRecord(i.Cluster, i.New, a.Peer.Members)); err != nil {
			return fmt.Errorf("install the new member's certificates: %w", err)
		}
	}
	r.Notices.Post(health.AutoRejoin, health.Acted, describeJoin(i.New, r.self.Damaged, aside))
	return nil
}

// install writes the new member's certificates, and a credential for that member in place of the
// old member's credential.
func (r *Recovery) install(certificates *pki.Certificates, next record) error {
	if certificates == nil {
		return errors.New("the signer sent none")
	}
	err := withDir(r.Member.DataDir, func(dir datadir.Dir) error { return certificatesIn(dir).Write(certificates) })
	if err != nil {
		return err
	}
	next.Credential, err = r.credential(nil)
	if err == nil {
		err = writeJSON(r.Dir, recordFile, next)
	}
	if err != nil { // The running member tries again, and reports a failure.
		r.Logger.Debug("auto-rejoin: failed to store the new credential", "error", err)
	}
	return nil
}

func describeJoin(id member.ID, damaged bool, aside []string) string {
	text := fmt.Sprintf("this member had no data, and has rejoined the cluster as member %s", id)
	if damaged {
		text = fmt.Sprintf("this member's data was damaged, and it has rejoined the cluster as member %s", id)
	}
	if len(aside) > 0 {
		text += "; the old data is in " + strings.Join(aside, " and ")
	}
	return text
}
