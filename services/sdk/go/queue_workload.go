package meridian

import (
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// The rules of a queue's worker. Flows in: events that it was leased, what its functions made of them, what became of its calls, and the time.
// Flows out: how many events to ask for, which to begin, what to say of them, and whose functions have lost theirs. It has no clock, no network
// and no lock.

const (
	// Of one call.
	mostEvents = 1000
	// Events are fetched ahead where functions are so quick that they are begun within this.
	aheadFor = 100 * time.Millisecond
	// One that is not begun within this, or a third of its lease, is given back, so that others may have it.
	waitsAtMost = time.Second
	// What a queue takes.
	shortestLease = time.Second
	longestLease  = 12 * time.Hour
)

// workload is what one worker has.
//
// Law: it begins no more than its concurrency at a time, and nothing once it stops; and what it was leased is settled, given back, or lost to
// the end of its lease.
type workload struct {
	concurrency int
	maxHandling time.Duration

	waiting []*leasedJob
	running map[*leasedJob]bool
	// What is to be said of events, in the order in which it came up.
	unsaid []said
	// One call of each kind at a time: what comes up meanwhile goes with the next one.
	isReceiving, isSettling bool
	// How long a function takes, on average of the last ones. Zero: none has ended yet.
	pace time.Duration
	// How many have ended since one had to wait for too long: the pace is trusted for as many more.
	atPace int
	// Nothing changes by time alone before this. Zero: never.
	changesAt time.Time

	isStopping bool
	// What ended it, if nobody told it to stop.
	failure error
	// Who has nothing else to do than to end waits no longer than this for a cluster that does not answer. Zero: it answers.
	endsBy time.Time
}

// leasedJob is an event for as long as the worker has it.
type leasedJob struct {
	event *meridianv1.LeasedEvent
	lease time.Duration
	// When the lease is over by the worker's own clock, and when to ask for more.
	until, extendAt time.Time
	isExtending     bool
	// The cluster says that it is another's, or the lease is over. What the cluster itself has not heard of is still worth saying.
	isLost, isOthers bool

	// When it has to be given back unless it is begun; and once it is begun, since when.
	waitsUntil, begun time.Time
	// Its lease is extended until then.
	mayTakeUntil time.Time
	isLate       bool
	// Ends its function's context. The worker sets it.
	giveUp func(why error)
}

// said is what the cluster is to hear of an event.
type said struct {
	job     *leasedJob
	outcome *meridianv1.Settlement
}

func (s said) isExtension() bool {
	_, ok := s.outcome.GetOutcome().(*meridianv1.Settlement_ExtendMs)
	return ok
}

// orders are what the worker has to do now.
type orders struct {
	// As many events are to be asked for; 0: none.
	receive int
	begin   []*leasedJob
	settle  []said
	// Their functions run on for nothing, or for too long.
	lost, late []*leasedJob
	isOver     bool
}

func newWorkload(concurrency int, maxHandling time.Duration) workload {
	return workload{concurrency: concurrency, maxHandling: maxHandling, running: map[*leasedJob]bool{}}
}

// next gives what is to be done, and takes it as begun.
func (w *workload) next(now time.Time) orders {
	var due orders
	w.pass(now, &due)
	for len(w.waiting) > 0 && len(w.running) < w.concurrency {
		job := w.waiting[0]
		w.waiting[0] = nil
		w.waiting = w.waiting[1:]
		job.begun, job.mayTakeUntil = now, now.Add(w.maxHandling)
		w.running[job] = true
		w.changes(job.extendAt)
		due.begin = append(due.begin, job)
	}
	if wanted := w.wanted(); wanted > 0 {
		w.isReceiving, due.receive = true, wanted
	}
	if count := min(len(w.unsaid), mostEvents); count > 0 && !w.isSettling {
		w.isSettling = true
		due.settle, w.unsaid = w.unsaid[:count:count], w.unsaid[count:]
	}
	due.isOver = w.isStopping && !w.isReceiving && !w.isSettling && len(w.running) == 0
	return due
}

// wanted is how many events to ask for.
func (w *workload) wanted() int {
	if w.isReceiving || w.isStopping {
		return 0
	}
	ahead := 0
	if w.pace > 0 {
		ahead = min(int(min(time.Duration(w.concurrency)*aheadFor/w.pace, mostEvents)), w.atPace)
	}
	free := w.concurrency - len(w.running)
	// A few at a time would cost a call each.
	if free <= 0 && len(w.waiting) > ahead/2 {
		return 0
	}
	return min(free+ahead-len(w.waiting), mostEvents)
}

// changes notes a time at which something is to be done.
func (w *workload) changes(at time.Time) {
	if w.changesAt.IsZero() || at.Before(w.changesAt) {
		w.changesAt = at
	}
}

// pass has the time pass: leases are extended or over, and what waits for too long goes back.
func (w *workload) pass(now time.Time, due *orders) {
	if w.changesAt.IsZero() || now.Before(w.changesAt) {
		return
	}
	w.changesAt = time.Time{}
	// They wait in the order in which they came, but for those whose leases are short.
	still := w.waiting[:0]
	for _, job := range w.waiting {
		if now.Before(job.waitsUntil) {
			still = append(still, job)
			w.changes(job.waitsUntil)
			continue
		}
		w.say(job, untried())
		// Whoever was quick is not any more.
		w.pace, w.atPace = max(w.pace, waitsAtMost), 0
	}
	clear(w.waiting[len(still):])
	w.waiting = still
	for job := range w.running {
		if job.isLost {
			continue
		}
		if !now.Before(job.until) {
			job.isLost = true
			due.lost = append(due.lost, job)
			continue
		}
		w.changes(job.until)
		if !job.isLate && !now.Before(job.mayTakeUntil) {
			job.isLate = true
			due.late = append(due.late, job)
		}
		if job.isLate {
			continue
		}
		w.changes(job.mayTakeUntil)
		if job.isExtending {
			continue
		}
		if now.Before(job.extendAt) {
			w.changes(job.extendAt)
			continue
		}
		job.isExtending = true
		more := max(job.lease, shortestLease)
		w.say(job, &meridianv1.Settlement{Outcome: &meridianv1.Settlement_ExtendMs{ExtendMs: uint64(more.Milliseconds())}})
	}
}

func (w *workload) say(job *leasedJob, outcome *meridianv1.Settlement) {
	outcome.Lease = job.event.GetLease()
	w.unsaid = append(w.unsaid, said{job, outcome})
}

// received takes the answer to a call for events. Nil: there was none.
func (w *workload) received(events []*meridianv1.LeasedEvent, now time.Time) {
	w.isReceiving = false
	for _, event := range events {
		job := &leasedJob{event: event, lease: time.Duration(event.GetLeaseMs()) * time.Millisecond}
		job.renew(now)
		if w.isStopping {
			w.say(job, untried())
			continue
		}
		job.waitsUntil = now.Add(min(waitsAtMost, job.lease/3))
		w.waiting = append(w.waiting, job)
		w.changes(job.waitsUntil)
	}
}

// renew has a lease begin at a time. Two more calls may fail before it is over.
func (j *leasedJob) renew(from time.Time) {
	j.until, j.extendAt = from.Add(j.lease), from.Add(j.lease/3)
}

// ended takes what a function made of its event.
func (w *workload) ended(job *leasedJob, outcome *meridianv1.Settlement, now time.Time) {
	delete(w.running, job)
	// At least something, so that it counts as known.
	took := max(now.Sub(job.begun), time.Microsecond)
	if w.pace == 0 {
		w.pace = took
	}
	w.pace += (took - w.pace) / 8
	w.atPace++
	if !job.isOthers {
		w.say(job, outcome)
	}
}

// takesLonger: a function says that it needs so much longer from now.
func (w *workload) takesLonger(job *leasedJob, duration time.Duration, now time.Time) {
	if until := now.Add(duration); until.After(job.mayTakeUntil) {
		job.mayTakeUntil = until
	}
}

// settled takes the answer to what was said at a time. It gives those functions' events that are others' by now.
func (w *workload) settled(what []said, answers []*meridianv1.SettledLease, at time.Time) []*leasedJob {
	w.isSettling = false
	var lost []*leasedJob
	for i, said := range what {
		if !said.isExtension() {
			continue
		}
		job := said.job
		job.isExtending = false
		switch {
		case i < len(answers) && answers[i].GetError() == nil:
			job.renew(at)
		case i < len(answers) && answers[i].GetError().GetReason() == string(ReasonLeaseLost):
			if !job.isLost && w.running[job] {
				lost = append(lost, job)
			}
			job.isLost, job.isOthers = true, true
		default:
			job.extendAt = job.extendAt.Add(job.lease / 3)
		}
		w.changes(job.extendAt)
	}
	return lost
}

// unsettled: the cluster heard nothing, or that is not known. It is said again, unless the cluster refuses it: also an outcome whose lease is over
// counts as long as nobody else has the event. It gives how many events' outcomes are lost.
func (w *workload) unsettled(what []said, isRefused bool, now time.Time) int {
	w.isSettling = false
	if w.isStopping && len(w.running) == 0 && w.endsBy.IsZero() {
		w.endsBy = now.Add(closeWithin)
	}
	isTooLate := !w.endsBy.IsZero() && !now.Before(w.endsBy)
	lost := 0
	var again []said
	for _, said := range what {
		switch {
		case said.isExtension():
			// Asked for anew, if its function still runs.
			said.job.isExtending = false
			w.changes(now)
		case isRefused || isTooLate:
			lost++
		default:
			again = append(again, said)
		}
	}
	w.unsaid = append(again, w.unsaid...)
	return lost
}

// stop has it begin nothing any more. What waits goes back as if it had never come.
func (w *workload) stop() {
	w.isStopping = true
	for _, job := range w.waiting {
		w.say(job, untried())
	}
	w.waiting = nil
}

// fail stops it for a reason. The first one counts.
func (w *workload) fail(why error) {
	if w.failure == nil {
		w.failure = why
	}
	w.stop()
}

// untried gives an event back at once, and does not count the try.
func untried() *meridianv1.Settlement {
	now := uint64(0)
	return &meridianv1.Settlement{Outcome: &meridianv1.Settlement_GiveBack{GiveBack: &meridianv1.GiveBack{DelayMs: &now, Untried: true}}}
}
