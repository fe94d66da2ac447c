package replica

import (
	"testing"
	"testing/synctest"
	"time"
)

// monitoredDisk simulates writes on a disk monitor that is updated every 100 ms.
type monitoredDisk struct {
	diskMonitor
	next      time.Time
	slowSince time.Time // zero while the disk is not slow
	wasSlow   bool
	wasHung   bool
}

func newMonitoredDisk() *monitoredDisk {
	return &monitoredDisk{diskMonitor: diskMonitor{interval: 100 * time.Millisecond, hungAfter: 2 * time.Second}, next: time.Now()}
}

func (m *monitoredDisk) pass(d time.Duration) {
	end := time.Now().Add(d)
	for ; !m.next.After(end); m.next = m.next.Add(m.interval) {
		time.Sleep(time.Until(m.next))
		m.update(time.Now(), time.Time{})
		m.wasSlow = m.wasSlow || m.condition.Slow
		m.wasHung = m.wasHung || m.condition.Hung > 0
		if !m.condition.Slow {
			m.slowSince = time.Time{}
		} else if m.slowSince.IsZero() {
			m.slowSince = time.Now()
		}
	}
	time.Sleep(time.Until(end))
}

// write repeats writes of one latency, with a pause after each, for a period.
func (m *monitoredDisk) write(latency, pause, period time.Duration) {
	for began := time.Now(); time.Since(began) < period; {
		m.timer.begin()
		m.pass(latency)
		m.timer.end(true)
		m.pass(pause)
	}
}

func TestSlowDiskIsDetectedWithinSecondsAndRecovers(t *testing.T) {
	for _, latency := range []time.Duration{150 * time.Millisecond, 1600 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			m := newMonitoredDisk()
			m.write(time.Millisecond, 0, 20*time.Second)
			began := time.Now()
			m.write(latency, 0, 12*time.Second)
			if after := m.slowSince.Sub(began); after < minSlowSpan || after > 7*time.Second || m.condition.Latency != latency {
				t.Errorf("writes of %v: slow after %v, %+v", latency, after, m.condition)
			}
			m.write(time.Millisecond, 0, 3*time.Second)
			if m.condition.Slow {
				t.Errorf("writes of %v: still slow after 3 s of fast ones", latency)
			}
		})
	}
}

func TestSteadilySlowDiskDoesNotAlternateBetweenSlowAndHung(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMonitoredDisk()
		m.write(2500*time.Millisecond, 0, time.Second)
		if !m.wasHung {
			t.Error("the first slow write did not count as hung")
		}
		m.wasHung = false
		m.write(2500*time.Millisecond, 0, 20*time.Second)
		if m.wasHung || !m.condition.Slow {
			t.Errorf("hung: %t, %+v", m.wasHung, m.condition)
		}
		m.write(time.Minute, 0, time.Second)
		m.timer.begin()
		m.pass(2*m.hungAfter + m.interval)
		if m.condition.Hung == 0 {
			t.Error("a second hang was not noticed in twice the usual time")
		}
	})
}

func TestDiskNearThresholdDoesNotFlap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMonitoredDisk()
		m.write(120*time.Millisecond, 0, 10*time.Second)
		since := m.slowSince
		for range 5 {
			m.write(85*time.Millisecond, 0, 6*time.Second)
			m.write(120*time.Millisecond, 0, 3*time.Second)
		}
		if since.IsZero() || m.slowSince != since {
			t.Errorf("slow since %v, and later since %v", since, m.slowSince)
		}
	})
}

func TestOnlyLastingLatencyMakesADiskSlow(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		play func(*monitoredDisk)
		slow bool
	}{
		"steady writes of 90 ms":        {func(m *monitoredDisk) { m.write(90*ms, 0, time.Minute) }, false},
		"a burst on a quiet member":     {func(m *monitoredDisk) { m.write(300*ms, 0, 2*time.Second); m.pass(time.Minute) }, false},
		"a slow write now and then":     {func(m *monitoredDisk) { m.write(500*ms, 6*time.Second, time.Minute) }, false},
		"slow writes every two seconds": {func(m *monitoredDisk) { m.write(150*ms, 2*time.Second, 10*time.Second) }, true},
		"two writes of five seconds":    {func(m *monitoredDisk) { m.write(5*time.Second, 0, 10*time.Second) }, true},
		"one write of five seconds":     {func(m *monitoredDisk) { m.write(5*time.Second, time.Minute, time.Second) }, false},
		"a stall every three seconds": {func(m *monitoredDisk) {
			for range 20 {
				m.write(ms, 0, 3*time.Second)
				m.write(time.Second, 0, time.Second)
			}
		}, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newMonitoredDisk()
			c.play(m)
			if m.wasSlow != c.slow {
				t.Errorf("%s: slow: %v", name, m.wasSlow)
			}
		})
	}
}

func TestDiskLatencyIsTheMedianInAnyOrder(t *testing.T) {
	for _, order := range [][]time.Duration{{1, 2, 3}, {3, 1, 2}, {2, 3, 1}} {
		d := newMonitoredDisk()
		for _, took := range order {
			d.samples = append(d.samples, diskSample{time.Now(), took})
		}
		if got, _ := d.median(time.Time{}); got != 2 {
			t.Errorf("the median of %v is %v", order, got)
		}
	}
}
