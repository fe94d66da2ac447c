package daemon

import "kvd/internal/doctor/symptom"

// conditionFamilies returns the metrics about conditions that impair the member. Unlike the disk
// latency histograms, they account for a write that is still in progress.
func conditionFamilies() []family {
	return []family{
		labeled("kvd_symptom", "Whether this member currently has the symptom (1) or not (0).",
			[]string{"kind"}, func(r *sample, emit emitFunc) {
				present := r.symptoms()
				for _, kind := range symptom.Kinds() {
					emit(boolToFloat(present.Has(kind)), string(kind))
				}
			}),
		labeled("kvd_stall_seconds", "How long a stage of the write path has been stalled; 0 if it is not.",
			[]string{"stage"}, func(r *sample, emit emitFunc) {
				c := r.status.Condition
				emit(c.WAL.Hung.Seconds(), "wal")
				emit(c.Database.Hung.Seconds(), "database")
				emit(c.ApplyStalled.Seconds(), "apply")
				emit(c.CommitStalled.Seconds(), "commit")
			}),
		labeled("kvd_disk_write_latency_seconds",
			"Median duration of durable writes over the last ten seconds, including a write in progress.",
			[]string{"file"}, func(r *sample, emit emitFunc) {
				emit(r.status.Condition.WAL.Latency.Seconds(), "wal")
				emit(r.status.Condition.Database.Latency.Seconds(), "database")
			}),
	}
}
