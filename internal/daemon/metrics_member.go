package daemon

import (
	"fmt"
	"runtime"

	"kvd/internal/state/member"
)

// memberFamilies returns the metrics about the member's identity, versions and cluster.
func memberFamilies() []family {
	return []family{
		labeled("etcd_server_id", "This member's ID in hexadecimal, as a label; always 1.", []string{"server_id"},
			func(r *sample, emit emitFunc) { emit(1, r.id.String()) }),
		labeled("etcd_server_version", "The etcd version that this server is compatible with, as a label; always 1.",
			[]string{"server_version"},
			func(_ *sample, emit emitFunc) { emit(1, member.EtcdVersion) }),
		labeled("etcd_server_go_version", "The Go version that this server was built with, as a label; always 1.",
			[]string{"server_go_version"},
			func(_ *sample, emit emitFunc) { emit(1, runtime.Version()) }),
		labeled("etcd_cluster_version", "The version that the cluster has agreed on, as a label; always 1.", []string{"cluster_version"},
			func(r *sample, emit emitFunc) {
				if v := r.view.Members.ClusterVersion(); v.Known() {
					emit(1, fmt.Sprintf("%d.%d", v.Major, v.Minor))
				}
			}),
		labeled("etcd_server_feature_enabled", "Whether the feature gate is enabled (1) or not (0).", []string{"name", "stage"}, emitGates),
		labeled("etcd_network_known_peers", "Known members: 1 for a current member, 0 for a removed one.",
			[]string{"Local", "Remote"}, emitMembers),
		labeled("etcd_debugging_server_alarms", "Active alarms, as labels; always 1.", []string{"server_id", "alarm_type"}, emitAlarms),
		gauge("etcd_server_is_learner", "Whether this member is a learner (1) or not (0).", func(r *sample) int {
			self, _ := r.view.Members.Member(r.id)
			return int(boolToFloat(self.Learner))
		}),
		gauge("etcd_debugging_auth_revision", "The current revision of the users and roles.",
			func(r *sample) uint64 { return r.view.Users.Revision() }),
	}
}

func emitGates(r *sample, emit emitFunc) {
	for _, g := range r.gates {
		stage := "ALPHA"
		if g.Beta {
			stage = "BETA"
		}
		emit(boolToFloat(g.On), string(g.Gate), stage)
	}
}

func emitMembers(r *sample, emit emitFunc) {
	self := r.id.String()
	for _, m := range r.view.Members.Members() {
		emit(1, self, m.ID.String())
	}
	for _, id := range r.view.Members.RemovedIDs() {
		emit(0, self, id.String())
	}
}

func emitAlarms(r *sample, emit emitFunc) {
	for _, a := range r.view.Alarms {
		emit(1, a.Member.String(), a.Type.String())
	}
}
