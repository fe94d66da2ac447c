package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// fleetServers are the processes that serve a fleet. Only one goroutine may call its methods.
type fleetServers struct {
	*clusterStage
	workload  fleetWorkload
	config    clientv3.Config // without endpoints
	proxy     *process        // nil unless the fleet uses one
	paused    *process
	reads     readGate      // of the fleet's connections, if the workload stalls them
	exitedCPU time.Duration // of the processes that stop has ended
	profiles  sync.WaitGroup
}

func (s *fleetServers) start(ctx context.Context) error {
	// The client also waits only about DialTimeout for a session's first renewal, or 5 seconds without one.
	s.config = clientv3.Config{Context: ctx, Logger: zap.NewNop(), DialTimeout: s.workload.ttl}
	if s.workload.access == byProxy {
		return s.startWithProxy(ctx)
	}
	files, err := harness.WriteCertificate(s.dir, benchUser)
	if err != nil {
		return err
	}
	files.ClientCertAuth = s.workload.access == byCertificate
	if s.config.TLS, err = files.ClientConfig(); err != nil {
		return err
	}
	if s.workload.access == byPassword {
		s.config.Username = benchUser
		s.config.Password = benchPassword
		s.config.TLS.GetClientCertificate = nil
	}
	for _, p := range s.cluster.members {
		p.tlsFlags = harness.CertificateFlags(files)
	}
	if err := s.cluster.useTLS(); err != nil {
		return err
	}
	if err := s.cluster.start(ctx); err != nil {
		return err
	}
	conn, err := dialPlain(s.cluster.members[0].addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := enableAuth(ctx, pb.NewAuthClient(conn)); err != nil {
		return err
	}
	return awaitServing(ctx, s.cluster.members...)
}

func (s *fleetServers) startWithProxy(ctx context.Context) (err error) {
	if err := s.cluster.start(ctx); err != nil {
		return err
	}
	sub := *s.cluster.members[0].subject
	sub.commandLine = proxyArgs(sub.Name, s.configFor(s.cluster.members...).Endpoints...)
	s.proxy, err = sub.serve(ctx, filepath.Join(s.dir, "proxy"), s.cluster.profiling)
	return err
}

func (s *fleetServers) close() {
	for _, p := range s.up() {
		p.Kill()
	}
	s.profiles.Wait()
}

// up returns the processes that should be running.
func (s *fleetServers) up() []*process {
	all := append([]*process{s.proxy}, s.cluster.members...)
	return slices.DeleteFunc(all, func(p *process) bool { return p == nil || !p.Up() })
}

func (s *fleetServers) fleetConfig() clientv3.Config {
	if s.proxy != nil {
		return s.configFor(s.proxy)
	}
	config := s.configFor(s.cluster.members...)
	if s.workload.stallsClients {
		config.DialOptions = append(config.DialOptions, s.reads.dialOption())
	}
	return config
}

func (s *fleetServers) configFor(ps ...*process) clientv3.Config {
	config := s.config
	for _, p := range ps {
		endpoint := p.addr
		if config.TLS != nil {
			endpoint = p.SecondClientURL
		}
		config.Endpoints = append(config.Endpoints, endpoint)
	}
	return config
}

// cpu returns the CPU time of all processes so far, including those that have exited.
func (s *fleetServers) cpu() (time.Duration, error) {
	for _, p := range s.up() {
		if err := p.alive(); err != nil {
			return 0, err
		}
	}
	u, err := usageOfAll(s.up())
	return s.exitedCPU + u.CPU, err
}

func (s *fleetServers) restartInTurn(ctx context.Context) error {
	for i, p := range s.cluster.members {
		if i > 0 {
			if err := clock.Sleep(ctx, s.workload.renewalInterval()); err != nil {
				return err
			}
		}
		if err := s.restart(ctx, syscall.SIGTERM, p); err != nil {
			return err
		}
	}
	return nil
}

func (s *fleetServers) crashAll(ctx context.Context) error {
	return s.restart(ctx, syscall.SIGKILL, s.cluster.members...)
}

func (s *fleetServers) restartProxy(ctx context.Context) error {
	s.beginProfiles(ctx, s.cluster.members...)
	return s.restart(ctx, syscall.SIGKILL, s.proxy)
}

func (s *fleetServers) killLeader(ctx context.Context) error {
	leader, followers, err := s.findLeader(ctx)
	if err != nil {
		return err
	}
	s.beginProfiles(ctx, followers...)
	if err := s.stop(syscall.SIGKILL, leader); err != nil {
		return err
	}
	return awaitServing(ctx, followers...)
}

// pauseFollower suspends a follower, whose connections stay open. It returns the other members.
func (s *fleetServers) pauseFollower(ctx context.Context) ([]*process, error) {
	leader, followers, err := s.findLeader(ctx)
	if err != nil {
		return nil, err
	}
	s.paused = followers[0]
	return []*process{leader, followers[1]}, s.paused.Pause()
}

func (s *fleetServers) resumeFollower(ctx context.Context) error {
	s.beginProfiles(ctx, s.cluster.members...)
	if err := s.paused.Resume(); err != nil {
		return err
	}
	receiving, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	_, err := s.paused.await(receiving, 250*time.Millisecond, func(ctx context.Context) error {
		snapshots, err := scrape(ctx, s.paused.ClientURL+"/metrics", "etcd_snap_db_save_total_duration_seconds_count")
		if err == nil && snapshots == 0 {
			return errors.New("the paused member has received no snapshot")
		}
		return err
	})
	if err != nil {
		return err
	}
	return awaitServing(ctx, s.paused)
}

// findLeader reads the members' metrics. Unlike the Status requests of cluster.leader, those need no user.
func (s *fleetServers) findLeader(ctx context.Context) (leader *process, followers []*process, err error) {
	err = pollUntil(ctx, func() (bool, error) {
		for i, p := range s.cluster.members {
			isLeader, err := scrape(ctx, p.ClientURL+"/metrics", "etcd_server_is_leader")
			if err != nil {
				return false, err
			}
			if isLeader == 1 {
				leader, followers = splitAt(s.cluster.members, i)
			}
		}
		return leader != nil, nil
	})
	return leader, followers, err
}

func (s *fleetServers) restart(ctx context.Context, signal syscall.Signal, ps ...*process) error {
	if err := s.stop(signal, ps...); err != nil {
		return err
	}
	for _, p := range ps {
		if err := p.launch(s.cluster.profiling); err != nil {
			return err
		}
	}
	s.beginProfiles(ctx, ps...)
	return awaitServing(ctx, ps...)
}

// stop signals the processes together, and waits until they have exited.
func (s *fleetServers) stop(signal syscall.Signal, ps ...*process) error {
	for _, p := range ps {
		if err := p.Signal(signal); err != nil {
			return errors.Join(err, p.alive())
		}
	}
	for _, p := range ps {
		exit, err := p.Wait(time.Minute)
		if err != nil {
			p.Kill()
			return err
		}
		s.exitedCPU += exit.UserTime() + exit.SystemTime()
	}
	return nil
}

// beginProfiles profiles each process as soon as it listens. The processes must not be stopped afterwards.
func (s *fleetServers) beginProfiles(ctx context.Context, ps ...*process) {
	if !s.profile.on() {
		return
	}
	for _, p := range ps {
		switch p {
		case s.proxy:
			p.role = "proxy"
		case s.paused:
			p.role = "paused"
		default:
			p.role = p.Name
		}
		s.profiles.Go(func() {
			_, err := p.await(ctx, 10*time.Millisecond, func(ctx context.Context) error {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.addr)
				if err != nil {
					return err
				}
				return conn.Close()
			})
			if err != nil {
				fmt.Fprintf(s.profile.log, "no profile: %v\n", err)
				return
			}
			wait := s.profile.begin(p, s.workload.name, s.workload.observation())
			wait()
		})
	}
}

// awaitServing waits until each process serves a linearizable read, or denies it for lack of a user.
func awaitServing(ctx context.Context, ps ...*process) error {
	for _, p := range ps {
		_, err := p.await(ctx, 50*time.Millisecond, func(ctx context.Context) error {
			conn, err := dial(p.addr)
			if err != nil {
				return err
			}
			defer conn.Close()
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			err = conn.Invoke(ctx, methodRange, &request{appendRange(nil, small.key(0), nil, 0, false)}, &reply{})
			if errors.Is(err, rpctypes.ErrGRPCUserEmpty) {
				return nil
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
