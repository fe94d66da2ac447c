package main

import (
	"slices"
	"strings"
)

// A row is an operation, written once for all interfaces.
type row struct {
	name   string
	covers string // the RPCs and commands that it times, separated by commas

	// where lists the row's cells: each interface before an @ at each site after it. Semicolons separate such groups.
	where string

	n       int  // operations in a turn; default: 1. Commands get fewer.
	clients int  // that share the operations; default: 1
	linear  bool // Its work grows with the store, so the large store gets fewer operations.
	spoils  bool // Later rows need new servers.

	baseline baseline // is set if etcd lacks the operation
	run      func(t *turn)
}

// A baseline is what an operation that etcd lacks is compared with. It runs on kvd.
type baseline struct {
	name string
	run  func(t *turn)
}

// table returns all rows. At each site, they run in this order: rows whose cost depends on the whole database come before
// those that add to it.
func table() []row {
	return slices.Concat(
		rangeRows(), replayRows(), inspectionRows(), httpRows(), toolRows(), browsingRows(), uiRows(), offlineRows(), backupRows(),
		defragRows(), writeRows(), liveWatchRows(), leaseRows(), concurrencyRows(), authRows(), copyingRows(), uiEditRows(),
		clusterRows())
}

// A cell is a row through one interface at one site.
type cell struct {
	row
	via  string
	site site
}

func (c cell) id() string { return c.name + "/" + c.via + "/" + c.site.name }

func (c cell) isCommand() bool {
	return c.via == viaKvctl || c.via == viaKvctlJSON || c.via == viaOffline
}

// cells returns all cells of the table, grouped by site.
func cells() (all []cell) {
	rows := table()
	for _, s := range sites() {
		for _, r := range rows {
			for group := range strings.SplitSeq(r.where, ";") {
				interfaces, places, _ := strings.Cut(group, "@")
				if slices.Contains(strings.Fields(places), s.name) {
					for via := range strings.FieldsSeq(interfaces) {
						all = append(all, cell{r, via, s})
					}
				}
			}
		}
	}
	return all
}

// exemptions gives the reason for each command, or group of commands, that has no row.
func exemptions() map[string]string {
	const builtInCA = "administers hosts that kvd cluster has set up; its work does not depend on the store"
	const host = "sets up or changes a host's service"
	return map[string]string{
		"kvctl check":              "generates load for a fixed time or at a fixed size; it is a benchmark itself",
		"kvctl client-certificate": builtInCA,
		"kvctl cluster":            builtInCA,
		"kvctl member may-stop":    "checks the host's service",
		"kvctl support":            "collects the host's configuration and journal",
		"kvctl ui":                 "interactive; the web UI's requests have rows",
		"kvd cluster":              host,
		"kvd member":               host,
		"kvd systemd":              host,
		"kvd takeover":             host,
	}
}
