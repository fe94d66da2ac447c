package config

import (
	"kvd/internal/config/etcdconfig"
	"kvd/internal/storage/datadir"
)

// inEtcd reports whether etcd also has the option.
func (o *option) inEtcd() bool { return !o.is(kvdOnly|notInFile) || o.name == "log-format" }

// etcdSchema describes the options for package etcdconfig.
func etcdSchema() etcdconfig.Schema {
	var names []string
	options := map[string]etcdconfig.Option{}
	for _, o := range table(new(Config)) {
		_, isDuration := o.value.(duration)
		names = append(names, o.name)
		options[o.name] = etcdconfig.Option{
			InEtcd:   o.inEtcd(),
			InFile:   !o.is(notInFile),
			Boolean:  o.isBoolean(),
			Duration: isDuration,
			Secret:   o.is(secret),
			Default:  o.defaultText,
			Check:    o.value.set,
		}
	}
	return etcdconfig.Schema{Options: options, Suggest: func(name string) string { return suggest(name, names) }}
}

func atEtcdPlace(p etcdconfig.Place) location {
	return location{Origin{FromFile, p.Text}, p.File, p.Line, p.Column}
}

// parseEtcdFile applies the options in an etcd configuration file. Settings that etcd ignores cause
// warnings, and settings that would stop etcd from starting cause errors.
func (l *loader) parseEtcdFile(name string, data []byte) {
	file, err := etcdSchema().ParseYAML(name, data)
	if err != nil {
		l.rejectFile(atFile(name, position{}).newError("", err.Error(), ""))
		return
	}
	l.etcdFile = true
	for _, lost := range file.Lost {
		switch e := atEtcdPlace(lost.From).newError("", lost.Why, ""); lost.Effect {
		case etcdconfig.NoEffect:
			l.config.warn("%s: %s", lost.From.Text, lost.Why)
		case etcdconfig.OnFirstStart:
			l.firstStartErrs = append(l.firstStartErrs, e)
		case etcdconfig.OnEveryStart:
			l.bad[lost.Option] = true
			l.errs = append(l.errs, e)
		}
	}
	for _, o := range l.table {
		s := file.Settings[o.name]
		if s == nil {
			continue
		}
		from := atEtcdPlace(s.From)
		if from.file == "" {
			from = atFile(name, position{})
			l.config.warn("%s does not set %s: %s is %s", name, o.name, s.Text, s.Remark)
		}
		l.assignFromFile(o, s.Text, from)
	}
}

// checkFirstStart reports the errors in etcd's settings that matter only on a first start. If the
// member already has data, they become warnings.
func (l *loader) checkFirstStart() {
	if len(l.firstStartErrs) == 0 {
		return
	}
	kind, err := datadir.Identify(l.config.Member.DataDir)
	for _, e := range l.firstStartErrs {
		if err == nil && kind != datadir.Empty {
			l.config.warn("%s: ignored because the member already has data", e.Source)
			continue
		}
		l.errs = append(l.errs, e)
	}
}

// ignoredWithEtcdFile reports whether a flag or variable is ignored because the configuration
// file is in etcd's format, and warns if so. With such a file, etcd ignores all variables and all
// but two flags. Options that only kvd has are accepted from any source.
func (l *loader) ignoredWithEtcdFile(o *option, from location) bool {
	isExempt := from.Layer == FromFlag && (o.name == "raft-read-timeout" || o.name == "raft-write-timeout")
	if !l.etcdFile || !o.inEtcd() || isExempt {
		return false
	}
	l.config.warn("%s has no effect: as in etcd, only %s is used", from.Place, l.config.File)
	return true
}
