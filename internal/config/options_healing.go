package config

import "time"

// Healing holds the options for self-healing.
type Healing struct {
	AutoRejoin     bool
	RejoinDir      string
	RejoinInterval time.Duration
	Autopilot      bool
	DeadAfter      time.Duration
	Spare          bool
	LeaderPriority uint
}

func healingOptions(c *Config) []*option {
	return []*option{
		{
			name: "auto-rejoin", value: boolean{&c.Healing.AutoRejoin}, defaultText: "false", flags: kvdOnly,
			help: "Makes a member whose data is missing or damaged replace itself under a new member ID, " +
				"while the other members have quorum. A new cluster then starts only when all its initial members are " +
				"running. Enable it on all members.",
		},
		{
			name: "auto-rejoin-dir", value: text{&c.Healing.RejoinDir}, accepts: "path", flags: kvdOnly,
			help: "Directory in which auto-rejoin keeps what must survive the loss of data-dir: " +
				"the other members' addresses and, with the built-in CA, a credential. The default is " +
				"/var/lib/kvd-rejoin in the packaged service, and otherwise data-dir with the suffix -rejoin.",
		},
		{
			name: "auto-rejoin-interval", value: duration{&c.Healing.RejoinInterval}, defaultText: "1h", flags: kvdOnly,
			help: "Minimum time between two automatic replacements of one member, so that a failing disk does not " +
				"cause endless snapshots. The member that performs the replacement also applies its own setting.",
		},
		{
			name: "autopilot", value: boolean{&c.Healing.Autopilot}, defaultText: "false", flags: kvdOnly | clusterWide,
			help: "Makes the leader replace a voter that has been down for dead-after with a spare. " +
				"Use the same value on all members.",
		},
		{
			name: "dead-after", value: duration{&c.Healing.DeadAfter}, defaultText: "10m", flags: kvdOnly | clusterWide,
			help: "Time for which a voter must be down before autopilot replaces it. " +
				"Choose a time much longer than a reboot. A time below the default also shortens the other waits of " +
				"autopilot and leader-priority. Use the same value on all members.",
		},
		{
			name: "spare", value: boolean{&c.Healing.Spare}, defaultText: "false", flags: kvdOnly,
			help: "Keeps this member a learner until autopilot promotes it in place of a dead voter. " +
				"It has no effect on a voter.",
		},
		{
			name: "leader-priority", value: number[uint]{&c.Healing.LeaderPriority}, defaultText: "1", accepts: "number",
			flags: kvdOnly,
			help: "Preference for this member as the leader. A leader transfers leadership to a healthy voter with a " +
				"higher priority. A member with priority 0 is a tie-breaker: it leads only while no other voter can, " +
				"and does not become a signer of the built-in CA.",
		},
	}
}
