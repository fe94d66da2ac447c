package takeover

import (
	"context"
	"errors"

	"kvd/internal/base/etcdversion"
	"kvd/internal/client/apiclient"
)

// Finish raises the cluster version. Afterward, the old etcd no longer starts on the members' data,
// so no member can simply be rolled back.
func Finish(ctx context.Context, o Options, console Console) error {
	c := command{o, console}
	return c.exclusively(func(r *record) error {
		if r == nil || !r.Complete {
			return unchanged(errors.New(`kvd has not taken over this member; run "kvd takeover" on every host first, ` +
				`or "kvctl cluster raise-version" after a manual migration`))
		}
		if err := r.adoptEdits(); err != nil {
			return unchanged(err)
		}
		return c.withCluster(ctx, r, func(cc *clusterClient) error { return c.raiseVersion(ctx, cc) })
	})
}

func (c command) raiseVersion(ctx context.Context, cc *clusterClient) error {
	if err := cc.connect(ctx); err != nil {
		return unchanged(err)
	}
	raise := func(dryRun bool) (etcdversion.Change, error) {
		ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
		defer cancel()
		return apiclient.RaiseVersion(ctx, cc.client, dryRun)
	}
	change, err := raise(true)
	if err != nil {
		return unchanged(err)
	}
	if change.From == change.To {
		c.Printf("The cluster version is already %s.", change.To)
		return nil
	}
	c.Printf("Raising the cluster version from %s to %s ends the easy rollback on every host: "+
		"etcd %[1]s will no longer start on the members' data.", change.From, change.To)
	if proceed, err := c.approved(); !proceed {
		return err
	}
	if change, err = raise(false); err != nil {
		return err
	}
	c.Printf("The cluster version is now %s. To remove what the takeover has left, "+
		"see \"End the migration\" in the guide \"Migrating from etcd\".", change.To)
	return nil
}
