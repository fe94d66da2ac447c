package image

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestEtcdsProgramsRunWhenCopiedOut(t *testing.T) {
	t.Parallel()
	img := kvdImage(t)
	bare := image{rootFS: volume(t, 0, 0o755), Config: img.Config} // It has neither kvd nor a dynamic loader.
	from, to := filepath.Join(img.rootFS, "usr/local/bin"), filepath.Join(bare.rootFS, "bin")
	testkit.Must(t, os.Mkdir(to, 0o755))
	stat := func(name string) os.FileInfo { return testkit.Value(os.Lstat(filepath.Join(from, name)))(t) }
	for name, program := range map[string]string{"etcd": "kvd", "etcdctl": "kvctl", "etcdutl": "kvd"} {
		if !os.SameFile(stat(name), stat(program)) {
			t.Fatalf("%s is not a hard link to %s", name, program)
		}
		testkit.Output(t, "cp", "--no-dereference", filepath.Join(from, name), to)
	}
	c := pod{
		image: bare, network: oracle.NewNetwork(t).Add("host").Name, command: []string{"etcd"},
		mounts: []mount{bind(volume(t, 0, 0o700), dataDir, "rw"), bind(volume(t, 0, 0o700), "/tmp", "rw")},
	}.start(t)
	c.probe("http://127.0.0.1:2379/readyz")
	c.retry("etcdctl", "snapshot", "save", "backup.db")
	for _, tool := range []string{"etcdctl", "etcdutl"} {
		testkit.Contains(t, testkit.Value(c.exec(tool, "snapshot", "status", "backup.db", "-w", "json"))(t), "totalKey")
		testkit.Value(c.exec(tool, "snapshot", "restore", "backup.db", "--data-dir="+tool))(t)
		testkit.Value(c.exec(tool, "defrag", "--data-dir="+tool))(t)
	}
}

// runc takes only numbers, so TestEngineDockerUsesTheImageAsEtcds checks what an engine makes of these files.
func TestNamedUsersHaveTheGroupAndHomeOfAnUnlistedUser(t *testing.T) {
	t.Parallel()
	etc := filepath.Join(kvdImage(t).rootFS, "etc")
	users := testkit.Output(t, "cut", "-d:", "-f1,3,4,6", filepath.Join(etc, "passwd")) + "\n"
	for name, id := range map[string]int{"root": 0, "nobody": 65534} {
		testkit.Contains(t, users, fmt.Sprintf("%s:%d:0:/\n", name, id))
		testkit.Contains(t, testkit.Read(t, filepath.Join(etc, "group")), fmt.Sprintf("%s:x:%d:\n", name, id))
	}
}

func TestTheImagesUserNamesGrantNothingOnTheLocalSocket(t *testing.T) {
	t.Parallel()
	const socket = dataDir + "/kvd.sock"
	data := volume(t, 0, 0o700)
	testkit.Must(t, os.WriteFile(filepath.Join(data, "password"), []byte("a long secret"), 0o600))
	p := pod{
		image: kvdImage(t), network: oracle.NewNetwork(t).Add("host").Name,
		env:    []string{"KVD_LOCAL_SOCKET=" + socket, "KVD_INITIAL_ROOT_PASSWORD_FILE=" + dataDir + "/password"},
		mounts: []mount{bind(data, dataDir, "rw")},
	}
	get := []string{"kvctl", "--endpoints=unix://" + socket, "get", "greeting"}
	c := p.start(t)
	c.retry(append(get, "--user=root:a long secret")...)
	_, err := c.exec(get...)
	testkit.Contains(t, fmt.Sprint(err), "user name is empty")
	testkit.Must(t, c.stop())

	p.env = append(p.env, "KVD_SYSTEM_USERS=0=root")
	p.start(t).retry(get...)
}
