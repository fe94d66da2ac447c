package system

import "strings"

// These commands are from the disaster recovery guide of 1.9.0. Operators have copied them into their
// own runbooks, so they must keep working.
const (
	releasedQuorumLoss = `
host1# echo 'force-new-cluster = true' >>/etc/kvd/kvd.toml
host1# systemctl restart kvd
host1# sed -i /^force-new-cluster/d /etc/kvd/kvd.toml
host1# systemctl restart kvd`
	releasedRejoin = `
host2# kvd member rejoin
host2# systemctl enable --now kvd
host3# kvd member rejoin
host3# systemctl enable --now kvd`
	releasedJoin = `
host1# kvd cluster create
host2# kvd cluster join TOKEN
host3# kvd cluster join TOKEN`
	releasedRestore = `
each# systemctl stop kvd.socket kvd-peer.socket kvd
each# mv /var/lib/kvd/member /var/lib/kvd/member.bad-$(date +%s)
each# install -d -o kvd -g kvd /mnt/backup/kvd-2
each# sed -i 's#/mnt/backup/kvd#&-2#' /etc/kvd/kvd.toml /etc/systemd/system/kvd.service.d/*.conf
each# systemctl daemon-reload`
	releasedRestoreOfOne = `
host1# kvd restore file:///mnt/backup/kvd --data-dir=/var/lib/kvd
host1# systemctl start kvd`
	releasedRestoreOfEach = `
each# kvd restore file:///mnt/backup/kvd --data-dir=/var/lib/kvd --name=$(hostname) --initial-advertise-peer-urls=http://$(hostname -I | cut -d' ' -f1):2380 ` + releasedInitialCluster + `
each# systemctl start --no-block kvd`
	releasedRestoreOfEtcd = `
host3# systemctl stop etcd
host3# mv /var/lib/etcd/member /var/lib/etcd/member.bad-$(date +%s)
host3# kvd restore file:///mnt/backup/kvd --data-dir=/var/lib/etcd --name=host3 --initial-advertise-peer-urls=http://10.0.0.3:2380 ` + releasedInitialCluster + `
host3# systemctl start --no-block etcd`
	releasedInitialCluster = "--initial-cluster=host1=http://10.0.0.1:2380,host2=http://10.0.0.2:2380,host3=http://10.0.0.3:2380"
)

func lines(text string) []string { return strings.Split(strings.TrimSpace(text), "\n") }

// followReleasedWithCA restores a cluster that has the built-in CA. The first host must hold the keys.
func (s *site) followReleasedWithCA() {
	s.waitBackup()
	s.runLines(lines(releasedRestore+releasedRestoreOfOne+releasedJoin), s.hosts...)
	s.checkServing()
}
