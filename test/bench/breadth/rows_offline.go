package main

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const offline = "offline @ small large"

// file returns the path of something that create makes from the store, once for each subject.
func (t *turn) file(name string, create func(t *turn, path string)) string {
	files := t.template().files
	if files[name] == "" {
		path := filepath.Join(t.bench.newDir(t), name)
		create(t.at(t.deploy().target), path)
		files[name] = path
	}
	return files[name]
}

func (t *turn) snapshotFile() string {
	return t.file("snapshot.db", func(t *turn, path string) { t.run(t.ctl("snapshot save", path)) })
}

func (t *turn) sizeOf(path string) int {
	info, err := os.Stat(path)
	t.must(err)
	return int(info.Size())
}

// hashOf returns the hash of the store's history in a database file.
func (t *turn) hashOf(path string) string {
	hash, _, _ := strings.Cut(string(t.run(t.utl(fmt.Sprint("hashkv --rev=", t.store.revision()), path))), ",")
	return hash
}

// wantStore checks that a data directory holds the store with its history.
func (t *turn) wantStore(dir string) {
	files := t.template().files
	if files["hash"] == "" {
		files["hash"] = t.hashOf(database(t.template().DataDir))
	}
	got := t.hashOf(database(dir))
	t.want(got == files["hash"], "the hash is %s, want %s", got, files["hash"])
}

func database(dir string) string { return filepath.Join(dir, "member/snap/db") }

// restoreFlags create a member in the turn's directory, at the template's address.
func (t *turn) restoreFlags() []string {
	url := t.template().PeerURL
	return []string{
		"--data-dir", t.restored(), "--bump-revision=0", "--name=m1", "--initial-cluster=m1=" + url, "--initial-advertise-peer-urls", url,
	}
}

func (t *turn) restored() string { return filepath.Join(t.dir, "restored") }

// runs times a command whose output must have each of the parts.
func (t *turn) runs(c command, parts ...string) {
	t.each(func(t *turn, _ int) { t.contains(t.run(c), parts...) })
}

// toolRows are commands whose cost is that of starting.
func toolRows() []row {
	local := func(line, part string) func(*turn) {
		return func(t *turn) { t.runs(command{name: "kvctl", path: t.subject.ctl, args: strings.Fields(line)}, part) }
	}
	const where = "offline @ small"
	version := func(t *turn) { t.runs(t.utl("version"), "3.7") }
	start := baseline{"kvd version", version}
	return []row{
		{name: "kvctl-version", covers: "kvctl version", where: where, n: 3, run: local("version", "3.7")},
		{name: "kvctl-options", covers: "kvctl options", where: where, n: 3, run: local("options", "--endpoints")},
		{name: "kvctl-completion", covers: "kvctl completion", where: where, n: 3, run: local("completion bash", "complete")},
		{name: "kvd-version", covers: "kvd version", where: where, n: 3, run: version},
		{name: "config", covers: "kvd config", where: where, n: 3, baseline: start, run: func(t *turn) {
			t.runs(t.utl("config explain --name=explained --data-dir", t.restored()), "explained")
		}},
		{name: "import-config", covers: "kvd import-config", where: where, n: 3, baseline: start, run: func(t *turn) {
			t.must(os.WriteFile(filepath.Join(t.dir, "etcd.yml"), []byte("name: imported\ndata-dir: "+t.restored()+"\n"), 0o600))
			t.runs(t.utl("import-config etcd.yml"), "imported")
		}},
	}
}

func offlineRows() []row {
	return []row{
		{name: "snapshot-status", covers: "kvd snapshot status", where: offline, linear: true, run: func(t *turn) {
			t.runs(t.utl("snapshot status", t.snapshotFile()), fmt.Sprintf(", %d, %d, ", t.store.revision(), len(t.store.now)))
		}},
		{name: "snapshot-restore", covers: "kvd snapshot restore", where: offline, linear: true, run: func(t *turn) {
			snapshot := t.snapshotFile()
			t.work.add(work{hashedBytes: t.sizeOf(snapshot), fileBytes: t.sizeOf(snapshot)})
			t.runs(t.utl("snapshot restore", append(t.restoreFlags(), snapshot)...))
			t.wantStore(t.restored())
		}},
		{name: "hashkv", covers: "kvd hashkv", where: offline, linear: true, run: func(t *turn) {
			var hash string
			snapshot := filepath.Join(t.dir, "db") // etcdutl writes to the file.
			t.system("cp", t.snapshotFile(), snapshot)
			t.sync(snapshot)
			t.timed(func() { hash = t.hashOf(snapshot) })
			t.agree(hash)
		}},
		{name: "defrag", covers: "kvd defrag", where: offline, linear: true, run: func(t *turn) {
			t.runs(t.utl("defrag --data-dir", t.copyTemplate(t.restored())))
			t.work.fileBytes = t.sizeOf(database(t.restored()))
			t.wantStore(t.restored())
		}},
		{name: "migrate", covers: "kvd migrate", where: "offline @ small", run: func(t *turn) {
			t.runs(t.utl("migrate --target-version=3.6 --data-dir", t.copyTemplate(t.restored())))
			t.contains(t.run(t.utl("snapshot status", database(t.restored()))), "3.6.0")
		}},
		{name: "check", covers: "kvd check", where: offline, linear: true, baseline: plainCopy(), run: func(t *turn) {
			t.runs(t.utl("check --data-dir", t.template().DataDir))
		}},
		{name: "wal-dump", covers: "kvd wal dump", where: offline, linear: true, baseline: plainCopy(), run: func(t *turn) {
			t.runs(t.utl("wal dump --data-dir", t.template().DataDir), busyPrefix)
		}},
	}
}

func plainCopy() baseline {
	return baseline{"cp of the database", func(t *turn) {
		t.runs(command{name: "cp", path: "cp", args: []string{"--reflink=never", database(t.template().DataDir), "copy"}})
	}}
}

// hasObject reports whether a backup has an object of the kind.
func hasObject(dir, kind string) (has bool) {
	// A file that disappears during the walk was a temporary one.
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		has = has || strings.HasPrefix(filepath.Base(path), kind+"-")
		return nil
	})
	return has
}

// stopForBackup stops the turn's member, and returns a function that starts it with a continuous backup into a new
// directory. That function waits for the first object of a kind.
func (t *turn) stopForBackup(dir string, flags ...string) (backUp func(kind string)) {
	t.must(os.Mkdir(dir, 0o700))
	t.stop(t.server)
	return func(kind string) {
		usual := t.server.Args
		t.server.Args = slices.Concat(usual, flags, []string{"--backup=file://" + dir})
		t.start(t.server)
		t.server.Args = usual
		t.await(t.server, func(t *turn) { t.want(hasObject(dir, kind), "the backup has no %s", kind) })
	}
}

// backup returns the URL of a member's backup of the store, which has a hash to verify.
func (t *turn) backup() string {
	return "file://" + t.file("backup", func(t *turn, dir string) {
		t.stopForBackup(dir)("hash")
		t.stop(t.server)
		t.subject.discard()
	})
}

// wantBackup checks that a backup reaches the store's revision.
func (t *turn) wantBackup(dir string) {
	t.contains(t.run(t.utl("backup list -w json", "file://"+dir)), t.revisionField())
}

func (t *turn) revisionField() string { return fmt.Sprint(`revision":`, t.store.revision()) }

func backupRows() []row {
	const online = "grpc @ small large"
	return []row{
		{name: "backup-run", covers: "kvd backup run", where: online, linear: true, baseline: plainCopy(), run: func(t *turn) {
			c := t.utl("backup run --endpoints", t.server.ClientURL, "file://"+t.dir)
			c.until = func(int) bool { return hasObject(t.dir, "snapshot") }
			t.runs(c)
			t.wantBackup(t.dir)
		}},
		{name: "start-and-backup", where: online, linear: true, baseline: plainCopy(), run: func(t *turn) {
			dir := filepath.Join(t.dir, "backup")
			backUp := t.stopForBackup(dir, "--backup-verify=false")
			t.timed(func() { backUp("snapshot") })
			t.wantBackup(dir)
			t.stop(t.server)
			t.start(t.server)
		}},
		{name: "backup-list", covers: "kvd backup list", where: offline, baseline: plainCopy(), run: func(t *turn) {
			t.runs(t.utl("backup list -w json", t.backup()), t.revisionField())
		}},
		{name: "backup-verify", covers: "kvd backup verify", where: offline, linear: true, baseline: plainCopy(), run: func(t *turn) {
			t.runs(t.utl("backup verify -w json --dir", t.dir, t.backup()), t.revisionField())
		}},
		{name: "backup-restore", covers: "kvd restore", where: offline, linear: true, baseline: plainCopy(), run: func(t *turn) {
			t.runs(t.utl("restore", append(t.restoreFlags(), t.backup())...))
			t.wantStore(t.restored())
		}},
	}
}
