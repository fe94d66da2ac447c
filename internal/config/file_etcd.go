package config

import (
	"fmt"
	"slices"

	"kvd/internal/datadir"
)

// parseEtcds takes the options of etcd's own kind of file over, as import-config
// does. What etcd passes over is warned of, and what it would not start with is a
// fault.
func (l *loader) parseEtcds(name string, data []byte) {
	i := importInto(l, name)
	if err := i.readYAML(data); err != nil {
		l.blind = true
		l.faults = append(l.faults, atFile(name, position{}).fault("", err.Error(), ""))
		return
	}
	l.etcds = true
	for _, lost := range i.lost {
		switch lost.weight {
		case ignored:
			l.config.warn("%s: %s", lost.from.Place, lost.why)
		case birth:
			l.births = append(l.births, lost)
		case decisive:
			l.bad[lost.option] = true
			l.faults = append(l.faults, lost.from.fault("", lost.why, ""))
		}
	}
	for _, o := range l.table {
		s := i.given[o.name]
		if s == nil {
			continue
		}
		if s.from.file == "" {
			s.from = atFile(name, position{})
			l.config.warn("%s does not set %s: %s is %s", name, o.name, s.text, s.remark)
		}
		l.assign(o, s.text, s.from, func(err error) string {
			return fmt.Sprintf("invalid value %q: %v", o.shown(s.text), err)
		})
	}
}

// judgeBirth reports what etcd's file says about a first start, if this is one.
func (l *loader) judgeBirth() {
	if len(l.births) == 0 {
		return
	}
	kind, err := datadir.Identify(l.config.Member.DataDir)
	for _, lost := range l.births {
		if err == nil && kind != datadir.Empty {
			l.config.warn("%s: of no effect, as there is data", lost.from.Place)
			continue
		}
		l.faults = append(l.faults, lost.from.fault("", lost.why, ""))
	}
}

// passedOver reports whether an option counts for nothing because the file is etcd's
// own: beside it etcd reads no flags and no variables, but for two flags. Options
// that only kvd has are taken from wherever they stand.
func (l *loader) passedOver(o *option, from at) bool {
	if !l.etcds || !o.etcds() || from.Layer == FromFlag && slices.Contains([]string{"raft-read-timeout", "raft-write-timeout"}, o.name) {
		return false
	}
	l.config.warn("%s has no effect: as with etcd, %s alone counts", from.Place, l.config.File)
	return true
}
