package apiclient

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Health is the result of a health check. Its JSON form and its texts are those of etcdctl.
type Health struct {
	Endpoint string `json:"endpoint"`
	Healthy  bool   `json:"health"`
	Took     string `json:"took"`
	Error    string `json:"error,omitempty"`
	Err      error  `json:"-"` // the cause behind Error; nil if the endpoint is healthy
}

// CheckHealth checks the endpoint that c is connected to with a linearizable read, and then looks for
// alarms. A successful read proves that the cluster has a leader, and so does a permission error.
func CheckHealth(ctx context.Context, c *clientv3.Client, endpoint string) Health {
	h := Health{Endpoint: endpoint}
	start := time.Now()
	_, err := c.Get(ctx, "health")
	h.Took = time.Since(start).String()
	if err != nil && !errors.Is(err, rpctypes.ErrPermissionDenied) {
		h.Error = err.Error()
		h.Err = err
		return h
	}
	alarms, err := c.AlarmList(ctx)
	switch {
	case err != nil:
		h.Error = "Unable to fetch the alarm list"
		h.Err = err
	case len(alarms.Alarms) > 0:
		h.Error = "Active Alarm(s): "
		for _, a := range alarms.Alarms {
			word := "UNKNOWN"
			h.Err = errors.New("an alarm")
			switch kind := a.GetAlarm(); kind {
			case pb.AlarmType_NOSPACE:
				word = kind.String()
				h.Err = rpctypes.ErrNoSpace
			case pb.AlarmType_CORRUPT:
				word = kind.String()
				h.Err = rpctypes.ErrCorrupt
			}
			h.Error += word + " "
		}
	default:
		h.Healthy = true
	}
	return h
}
