package system

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// ciSeeds are the fixed seeds. Between them, they use every action. Only the long run goes beyond the first.
var ciSeeds = []uint64{928, 3274, 5751}

// randomActions is the number of actions in a plan before those that undo the damage.
const randomActions = 9

// release is the installed package of kvd.
type release int

const (
	noRelease release = iota
	previousRelease
	thisRelease
)

// hostModel is what the administrator knows about the host. It depends only on the seed, and not on
// how the host responds, so a plan can be made without a host.
type hostModel struct {
	fromEtcd bool // the member began under etcd
	ownDisk  bool // the data is on a file system of its own

	release      release
	etcdOwns     bool // the member is etcd's to run, and not kvd's
	enabled      bool // the member must start at boot
	sockets      bool
	dropIns      bool
	socketFilter bool // drop-ins give the socket units the address filter

	// Each of these is a reason for kvd to be down.
	otherDataDir bool
	configLost   bool
	unmounted    bool
}

func (m hostModel) socketsUnfiltered() bool { return m.sockets && !m.socketFilter }

func (m hostModel) damaged() bool {
	return m.otherDataDir || m.configLost || m.unmounted || m.socketsUnfiltered()
}

// mustServe reports whether the host has no reason to be down.
func (m hostModel) mustServe() bool { return m.etcdOwns || m.release != noRelease && !m.damaged() }

// runsThisRelease reports whether the version under test is responsible for the member.
//
// The previous release is not under test, so the host is downgraded only while it is undamaged, and
// is not damaged before the next upgrade. That release must then serve what this version has left.
func (m hostModel) runsThisRelease() bool { return !m.etcdOwns && m.release == thisRelease }

// An action is something that an administrator does.
type action struct {
	name     string
	possible func(m hostModel) bool
	effect   func(m *hostModel)
	do       func(h *administeredHost) // h.model is the state before the action
	repairs  bool                      // a plan ends with those of these actions that are possible
}

// actions returns all actions. Those that repair are in the order in which a plan ends with them.
func actions() []action { return slices.Concat(packageActions(), configActions(), serviceActions()) }

func packageActions() []action {
	return []action{{
		name: "install", repairs: true,
		possible: func(m hostModel) bool { return m.release == noRelease },
		effect:   func(m *hostModel) { m.release = thisRelease },
		do:       (*administeredHost).installAndStart,
	}, {
		name: "upgrade from the previous release", repairs: true,
		possible: func(m hostModel) bool { return m.release == previousRelease },
		effect:   func(m *hostModel) { m.release = thisRelease },
		do:       (*administeredHost).upgrade,
	}, {
		name:     "upgrade",
		possible: func(m hostModel) bool { return m.release == thisRelease },
		effect:   func(*hostModel) {},
		do:       (*administeredHost).upgrade,
	}, {
		name:     "downgrade",
		possible: func(m hostModel) bool { return m.runsThisRelease() && !m.damaged() && !m.dropIns },
		effect:   func(m *hostModel) { m.release = previousRelease },
		do:       (*administeredHost).downgrade,
	}, {
		name:     "remove",
		possible: hostModel.runsThisRelease,
		effect:   func(m *hostModel) { m.release = noRelease },
		do:       func(h *administeredHost) { h.run("dpkg -r kvd") },
	}, {
		name:     "purge",
		possible: hostModel.runsThisRelease,
		effect:   func(m *hostModel) { m.release, m.configLost, m.enabled, m.sockets = noRelease, true, false, false },
		do:       func(h *administeredHost) { h.loseConfig("dpkg -P kvd") },
	}, {
		name:     "purge the data and start over",
		possible: func(m hostModel) bool { return m.runsThisRelease() && !m.fromEtcd && !m.damaged() },
		effect:   func(m *hostModel) { m.enabled, m.sockets = false, false },
		do:       (*administeredHost).startOver,
	}}
}

func configActions() []action {
	return []action{{
		name:     "add directories in a drop-in",
		possible: hostModel.runsThisRelease,
		effect:   func(m *hostModel) { m.dropIns = true },
		do:       func(h *administeredHost) { h.addDropIn("directories", "StateDirectory=backups\nRuntimeDirectory=aws") },
	}, {
		name:     "set another data-dir in a drop-in",
		possible: func(m hostModel) bool { return m.runsThisRelease() && !m.otherDataDir },
		effect:   func(m *hostModel) { m.dropIns, m.otherDataDir = true, true },
		do: func(h *administeredHost) {
			h.addDropIn("data", "StateDirectory=other\nEnvironment=KVD_DATA_DIR="+otherDataDir)
		},
	}, {
		name: "remove the drop-ins", repairs: true,
		possible: func(m hostModel) bool { return m.dropIns },
		effect:   func(m *hostModel) { m.dropIns, m.otherDataDir = false, false },
		do:       func(h *administeredHost) { h.change("rm " + dropInDir + "/site-*.conf") },
	}, {
		name:     "replace the configuration with a dangling link",
		possible: func(m hostModel) bool { return m.runsThisRelease() && !m.configLost },
		effect:   func(m *hostModel) { m.configLost = true },
		do: func(h *administeredHost) {
			h.loseConfig("ln -sf /srv/missing.toml " + configFile)
			h.restart()
		},
	}, {
		name: "restore the configuration", repairs: true,
		possible: func(m hostModel) bool { return m.runsThisRelease() && m.configLost },
		effect:   func(m *hostModel) { m.configLost = false },
		do:       func(h *administeredHost) { h.change(restoreConfig) },
	}, {
		name:     "unmount",
		possible: func(m hostModel) bool { return m.runsThisRelease() && m.ownDisk && !m.unmounted },
		effect:   func(m *hostModel) { m.unmounted = true },
		do:       func(h *administeredHost) { h.change("systemctl stop kvd && : >/etc/fstab && umount " + h.mountPoint()) },
	}, {
		name: "mount", repairs: true,
		possible: func(m hostModel) bool { return m.unmounted },
		effect:   func(m *hostModel) { m.unmounted = false },
		do:       func(h *administeredHost) { h.change(h.mountCommand()) },
	}}
}

func serviceActions() []action {
	installed := func(m hostModel) bool { return m.etcdOwns || m.release != noRelease }
	return []action{{
		name:     "enable",
		possible: func(m hostModel) bool { return installed(m) && !m.enabled },
		effect:   func(m *hostModel) { m.enabled = true },
		do:       func(h *administeredHost) { h.run("systemctl enable " + h.unit()) },
	}, {
		name:     "disable",
		possible: func(m hostModel) bool { return installed(m) && m.enabled },
		effect:   func(m *hostModel) { m.enabled = false },
		do:       (*administeredHost).disable,
	}, {
		name:     "enable the sockets",
		possible: func(m hostModel) bool { return m.runsThisRelease() && !m.sockets },
		effect:   func(m *hostModel) { m.sockets = true },
		do:       func(h *administeredHost) { h.change(enableBoth) },
	}, {
		name: "give the sockets the address filter", repairs: true,
		possible: func(m hostModel) bool { return m.runsThisRelease() && m.socketsUnfiltered() },
		effect:   func(m *hostModel) { m.socketFilter = true },
		do:       (*administeredHost).filterSockets,
	}, {
		name:     "disable the sockets",
		possible: func(m hostModel) bool { return m.runsThisRelease() && m.sockets },
		effect:   func(m *hostModel) { m.sockets = false },
		do:       func(h *administeredHost) { h.change(disableBoth) },
	}, {
		name:     "takeover",
		possible: func(m hostModel) bool { return m.etcdOwns && m.release == thisRelease && !m.otherDataDir },
		effect:   func(m *hostModel) { m.etcdOwns = false },
		do:       func(h *administeredHost) { h.run("kvd takeover --yes") },
	}, {
		name:     "rollback",
		possible: func(m hostModel) bool { return m.runsThisRelease() && m.fromEtcd },
		effect: func(m *hostModel) {
			if !m.unmounted {
				m.etcdOwns, m.configLost, m.sockets = true, false, false
			}
		},
		do: (*administeredHost).rollBack,
	}, {
		name:     "reboot",
		possible: func(hostModel) bool { return true },
		effect:   func(*hostModel) {},
		do:       (*administeredHost).rebootAndStart,
	}}
}

// newPlan returns the initial state and the actions of a seed. The last actions undo all damage.
func newPlan(seed uint64) (initial hostModel, plan []action) {
	random := rand.New(rand.NewPCG(seed, 0))
	initial = hostModel{fromEtcd: random.IntN(2) == 0, ownDisk: random.IntN(3) > 0, enabled: true}
	initial.etcdOwns = initial.fromEtcd
	if !initial.fromEtcd {
		initial.release = []release{previousRelease, thisRelease}[random.IntN(2)]
	}
	m := initial
	add := func(a action) {
		plan = append(plan, a)
		a.effect(&m)
	}
	for range randomActions {
		var choices []action
		for _, a := range actions() {
			if a.possible(m) {
				choices = append(choices, slices.Repeat([]action{a}, weight(a, plan))...)
			}
		}
		add(choices[random.IntN(len(choices))])
	}
	for _, a := range actions() {
		if a.repairs && a.possible(m) {
			add(a)
		}
	}
	return initial, plan
}

// weight favors the actions that a plan has not used yet, and those without which kvd does not run.
func weight(a action, plan []action) int {
	switch {
	case a.name == "install" || a.name == "takeover":
		return 12
	case slices.Contains(names(plan), a.name):
		return 1
	}
	return 3
}

func names(plan []action) (all []string) {
	for _, a := range plan {
		all = append(all, a.name)
	}
	return all
}

func describePlan(initial hostModel, plan []action) string {
	server := map[release]string{noRelease: "etcd", previousRelease: "the previous release", thisRelease: "this version"}[initial.release]
	return fmt.Sprintf("begin with %s (own disk: %t), then %q", server, initial.ownDisk, names(plan))
}

func TestTheFixedSeedsUseEveryAction(t *testing.T) {
	var used []string
	for _, seed := range ciSeeds {
		_, plan := newPlan(seed)
		used = append(used, names(plan)...)
	}
	for _, name := range names(actions()) {
		if !slices.Contains(used, name) {
			t.Errorf("no fixed seed uses the action %q", name)
		}
	}
}

// Otherwise a host could pass by staying down.
func TestEveryPlanEndsWithAHostThatMustServe(t *testing.T) {
	for seed := range uint64(300) {
		m, plan := newPlan(seed)
		for _, a := range plan {
			a.effect(&m)
		}
		if !m.mustServe() {
			t.Fatalf("seed %d: %s", seed, describePlan(newPlan(seed)))
		}
	}
}
