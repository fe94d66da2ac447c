package config

import (
	"cmp"
	"fmt"
	"strings"

	"kvd/internal/base/roff"
)

// Subcommand describes a kvd subcommand for the help text and the man page.
type Subcommand struct {
	Name    string // for example, "snapshot restore"
	Summary string // one-line summary
}

// DaemonPage returns the kvd(8) man page.
func DaemonPage(subcommands []Subcommand) string {
	p := &roff.Page{}
	p.Title("KVD", 8, "kvd")
	p.Section("NAME", `kvd \- key\-value store with the etcd v3 API`)
	p.Section("SYNOPSIS", ".nf\n\\fBkvd\\fR [\\fIflags\\fR]\n\\fBkvd\\fR \\fIcommand\\fR ...\n.fi")
	p.Section("DESCRIPTION", roff.Escape("kvd runs one member of a key-value store that implements the etcd v3 API. "+
		"It is compatible with etcd's clients, files, flags\n"+
		"and members. It normally runs under systemd as kvd.service and reads its options from "+DefaultFile+
		". Each option\nis also available as a flag and as an environment variable. "+
		"The variable's name is KVD_ followed by the option's name in uppercase, with _ in place of -.\n"+
		"Flags override environment variables, which override the file."))
	p.Paragraph(roff.Escape("On its first start, kvd bootstraps or joins a cluster according to its options, " +
		"so write the configuration file first.\nRun \"kvd config check\" to validate the file. " +
		"Use kvctl(1) to access the cluster."))
	p.Section("COMMANDS", roff.Escape("Without a command, kvd runs the server. "+
		"The commands work on its configuration and files. Run \"kvd COMMAND --help\" for their options."))
	for _, v := range subcommands {
		p.Item("kvd "+v.Name, v.Summary)
	}
	writeProcessSections(p)
	writeUnitsSection(p)
	writeFilesSection(p)
	p.Section("JOURNAL", roff.Escape("Journal entries have the fields MEMBER_ID, CLUSTER_ID, TERM and REVISION, "+
		"and PEER if they concern another member.\n"+
		"Entries that require operator action have a MESSAGE_ID, and \"journalctl --catalog -u kvd\" explains them."))
	p.Section("OPTIONS", roff.Escape("See kvd.toml(5) for the syntax of each option's value."))
	for _, o := range table(new(Config)) {
		p.Item("--"+o.name+" "+o.metavariable(), o.help+" Default: "+cmp.Or(o.defaultText, "none")+".")
	}
	p.Section("SEE ALSO", `\fBkvd.toml\fR(5), \fBkvctl\fR(1), \fBsystemctl\fR(1), \fBjournalctl\fR(1)`)
	return p.String()
}

// writeProcessSections adds the sections on signals and exit statuses to kvd(8).
func writeProcessSections(p *roff.Page) {
	p.Section("SIGNALS", "")
	p.Item("SIGTERM, SIGINT", "Transfer leadership, close requests and streams, flush all data, and exit with status "+
		"0. A second signal makes kvd exit immediately, which also loses no data.")
	p.Item("SIGHUP", "Reload the configuration and apply the options that kvd.toml(5) marks as reloadable. "+
		"If the configuration has errors, nothing changes.")
	p.Item("SIGUSR1", "Restart as soon as this member holds the cluster's restart lock and the other members have "+
		"quorum without it. Requires systemd.")
	p.Section("EXIT STATUS", "")
	p.Item("0", "kvd stopped on request.")
	p.Item("1", "kvd failed to start or cannot continue. The last log message gives the cause and the remedy.")
	p.Item("65", "The member's data must be replaced with \"kvd member rejoin\". systemd does not restart the service.")
	p.Item(fmt.Sprint(ExitStatus), "The configuration is invalid. systemd does not restart the service.")
}

// writeUnitsSection adds the section on the systemd units to kvd(8).
func writeUnitsSection(p *roff.Page) {
	p.Section("UNITS", "")
	p.Item("kvd.service", "Runs a member. The status line in \"systemctl status kvd\" shows its state, "+
		"or what it is waiting for.")
	p.Item("kvd@NAME.service", "Runs an additional member on the same host, with its configuration in "+
		"/etc/kvd/NAME.toml and its data in /var/lib/kvd/NAME.")
	p.Item("kvd.socket, kvd-peer.socket",
		"Let systemd open the configured listen addresses, and keep them open while kvd restarts. Disabled by default.")
	p.Item("kvd@NAME.socket, kvd-peer@NAME.socket", "The socket units for instance NAME.")
	p.Item("kvd-sockets.service, kvd-sockets@NAME.service",
		"Run before each start of a service that has socket units, and move the sockets to the configured addresses.")
	p.Item("kvd-restart.socket, kvd-restart@.service", "Check and restart a member's unit at its request, "+
		"for a coordinated restart, and close its sockets after a stop. The kvd services start them automatically.")
	p.Item("kvd-backup.service, kvd-backup.timer", "The service saves a verified snapshot in /var/backups/kvd, "+
		"and the timer runs it daily. The newest KVD_BACKUP_KEEP snapshots (14 by default) are retained. "+
		"Set that variable, and those of kvctl(1), in /etc/kvd/backup.env. Disabled by default.")
	p.Item("kvd-backup@NAME.service, kvd-backup@NAME.timer",
		"The snapshot units for instance NAME. They use /etc/kvd/NAME.backup.env and /var/backups/kvd/NAME.")
}

// writeFilesSection adds the section on files and directories to kvd(8).
func writeFilesSection(p *roff.Page) {
	p.Section("FILES", "")
	p.Item(DefaultFile, "The configuration file; see kvd.toml(5).")
	p.Item(DropInDir(DefaultFile)+"/*.toml", "Drop-in files, which are read together with the configuration file.")
	p.Item("/var/lib/kvd", "The data directory.")
	p.Item("/var/backups/kvd", "Snapshots.")
	p.Item("/etc/kvd/purge-data", "If this file exists, purging the Debian package also deletes the data.")
	p.Item("/usr/share/doc/kvd/docs/README.md", "The manual, which covers clusters, backups and disaster recovery.")
}

// FilePage returns the kvd.toml(5) man page.
func FilePage() string {
	p := &roff.Page{}
	p.Title("KVD.TOML", 5, "kvd")
	p.Section("NAME", `kvd.toml \- configuration of kvd`)
	p.Section("SYNOPSIS", `\fI`+roff.Escape(DefaultFile)+`\fR`)
	p.Section("DESCRIPTION", roff.Escape("The configuration file is in TOML format. All options are top-level keys, "+
		"and _ may be used in place of -. A list is a TOML array or a\n"+
		"comma-separated string. A duration is a string such as \"100ms\"; options measured in milliseconds or seconds "+
		"also accept an integer.\nA size is an integer number of bytes or a string such as \"2GiB\"."))
	p.Paragraph(roff.Escape("kvd also reads the *.toml files in the directory that has the file's name " +
		"plus .d, such as " + DropInDir(DefaultFile) + ", where \"kvd cluster\"\n" +
		"writes its settings. An option that has different values in two files is an error. Only that command's\n" +
		"defaults, such as the retention, yield to another file, with a warning."))
	p.Paragraph(roff.Escape("The path of a certificate or key, including the keys in auth-token, " +
		"may be written as \"credential:NAME\". It then refers to the credential that\n" +
		"systemd passes with LoadCredential=NAME:... in the unit."))
	p.Paragraph(roff.Escape("kvd reports all configuration errors at once, with file, line and column, " +
		"and does not start if there are any. \"kvd config check\" runs the same\n" +
		"checks without starting the server, and \"kvd config explain\" shows each option's value and source. " +
		"When run from a terminal, these commands assume\n" +
		"the data directory of the packaged units and do not check credentials."))
	p.Paragraph(roff.Escape("Names, defaults and meanings are the same as in etcd, except for options marked " +
		"\"kvd only\". \"systemctl reload kvd\" applies changes to\n" +
		"options marked \"reloadable\". All other options require a restart."))
	for _, c := range chapters() {
		p.Section(strings.ToUpper(c.title), "")
		for _, o := range c.options {
			if !o.is(notInFile) {
				p.Item(o.name+" = "+o.literal(), o.help+" "+upperFirst(o.want())+o.remark()+".")
			}
		}
	}
	p.Section("SEE ALSO", `\fBkvd\fR(8), \fBsystemd.exec\fR(5)`)
	return p.String()
}

// metavariable returns the placeholder for a flag's value.
func (o *option) metavariable() string {
	if o.isBoolean() {
		return ""
	}
	return "VALUE"
}

func upperFirst(text string) string {
	if text == "" {
		return ""
	}
	return strings.ToUpper(text[:1]) + text[1:]
}
