package meridian

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// loadLife is a worker's load with a clock that stands still between two steps. Its events are called by their leases.
type loadLife struct {
	t    *testing.T
	now  time.Time
	load workload
	jobs map[string]*leasedJob
	said []said
}

// loadStep is something that happens, and what the worker has to do then.
type loadStep struct {
	after time.Duration
	does  func(*loadLife)
	due   string
}

func (l *loadLife) step(step loadStep) string {
	l.now = l.now.Add(step.after)
	step.does(l)
	due := l.load.next(l.now)
	var words []string
	notes := func(what string, jobs []*leasedJob) {
		for _, job := range jobs {
			name := string(job.event.GetLease())
			l.jobs[name] = job
			words = append(words, what+" "+name)
		}
	}
	notes("begin", due.begin)
	notes("lost", due.lost)
	notes("late", due.late)
	if due.receive > 0 {
		words = append(words, fmt.Sprint("receive ", due.receive))
	}
	if len(due.settle) > 0 {
		l.said = due.settle
	}
	for _, said := range due.settle {
		what := "done"
		switch outcome := said.outcome.GetOutcome().(type) {
		case *meridianv1.Settlement_ExtendMs:
			what = "extend"
		case *meridianv1.Settlement_GiveBack:
			what = "back"
			if outcome.GiveBack.GetUntried() {
				what = "untried"
			}
		}
		words = append(words, what+" "+string(said.outcome.GetLease()))
	}
	if due.isOver {
		words = append(words, "over")
	}
	slices.Sort(words)
	return strings.Join(words, ", ")
}

// receives gives events with leases of 30 s.
func receives(names string) func(*loadLife) {
	return func(l *loadLife) {
		var events []*meridianv1.LeasedEvent
		for name := range strings.FieldsSeq(names) {
			events = append(events, &meridianv1.LeasedEvent{Lease: []byte(name), LeaseMs: 30_000})
		}
		l.load.received(events, l.now)
	}
}

func finishes(name string) func(*loadLife) {
	return func(l *loadLife) {
		l.load.ended(l.jobs[name], &meridianv1.Settlement{Outcome: &meridianv1.Settlement_Done{Done: true}}, l.now)
	}
}

// settles answers what was said last: these leases are over, all others hold.
func settles(lost string) func(*loadLife) {
	return func(l *loadLife) {
		var answers []*meridianv1.SettledLease
		for _, said := range l.said {
			answer := &meridianv1.SettledLease{}
			if slices.Contains(strings.Fields(lost), string(said.outcome.GetLease())) {
				answer.Error = &meridianv1.Error{Reason: string(ReasonLeaseLost)}
			}
			answers = append(answers, answer)
		}
		var told []string
		for _, job := range l.load.settled(l.said, answers, l.now) {
			told = append(told, string(job.event.GetLease()))
		}
		if got := strings.Join(told, " "); got != lost {
			l.t.Errorf("functions that have lost theirs: %q, and not %q", got, lost)
		}
	}
}

// fallsSilent: what was said last had no answer, and the outcomes of so many events are lost.
func fallsSilent(lost int) func(*loadLife) {
	return func(l *loadLife) {
		if got := l.load.unsettled(l.said, false, l.now); got != lost {
			l.t.Errorf("%d outcomes are lost, and not %d", got, lost)
		}
	}
}

func stops(l *loadLife) { l.load.stop() }

func waits(*loadLife) {}

func TestWorkload(t *testing.T) {
	for name, steps := range map[string][]loadStep{
		"as many as it may handle": {
			{0, waits, "receive 2"},
			{0, receives("a"), "begin a, receive 1"},
			{0, receives("b"), "begin b"},
			{time.Second, finishes("a"), "done a, receive 1"},
			{0, finishes("b"), ""},
			{0, settles(""), "done b"},
		},
		"quick functions have events fetched ahead": {
			{0, waits, "receive 2"},
			{0, receives("a"), "begin a, receive 1"},
			{10 * time.Millisecond, finishes("a"), "done a"},
			{0, receives("b c d e"), "begin b, begin c"},
			{10 * time.Millisecond, finishes("b"), "begin d, receive 1"},
			{0, finishes("c"), "begin e"},
			{0, receives("f g h"), ""},
			{10 * time.Millisecond, finishes("d"), "begin f, receive 2"},
		},
		"what waits for too long goes back": {
			{0, waits, "receive 2"},
			{0, receives("a b c"), "begin a, begin b"},
			{999 * time.Millisecond, waits, ""},
			{time.Millisecond, waits, "untried c"},
			{time.Second, finishes("a"), "receive 1"},
		},
		"leases are extended until it takes too long": {
			{0, waits, "receive 2"},
			{0, receives("a"), "begin a, receive 1"},
			{10 * time.Second, waits, "extend a"},
			{time.Second, waits, ""},
			{0, settles(""), ""},
			{10 * time.Second, waits, "extend a"},
			{0, settles(""), ""},
			{9 * time.Second, waits, ""},
			{30 * time.Second, waits, "lost a"},
		},
		"too long": {
			{0, waits, "receive 2"},
			{0, receives("a"), "begin a, receive 1"},
			{10 * time.Second, waits, "extend a"},
			{10 * time.Second, settles(""), ""},
			{10 * time.Second, waits, "extend a"},
			{10 * time.Second, settles(""), ""},
			{5 * time.Second, waits, "late a"},
			{24 * time.Second, waits, ""},
			{time.Second, waits, "lost a"},
			// The cluster has the last word.
			{0, finishes("a"), "done a"},
		},
		"a lease that is another's": {
			{0, waits, "receive 2"},
			{0, receives("a"), "begin a, receive 1"},
			{10 * time.Second, waits, "extend a"},
			{0, settles("a"), ""},
			{time.Minute, waits, ""},
			{0, finishes("a"), ""},
		},
		"what was not heard is said again": {
			{0, waits, "receive 2"},
			{0, receives("a b"), "begin a, begin b"},
			{9 * time.Second, finishes("a"), "done a, receive 1"},
			{time.Second, waits, ""},
			{0, fallsSilent(0), "done a, extend b"},
			{10 * time.Second, fallsSilent(0), "done a, extend b"},
			{10 * time.Second, fallsSilent(0), "done a, lost b"},
			{0, finishes("b"), ""},
			// Nobody else may have had them yet.
			{0, fallsSilent(0), "done a, done b"},
		},
		"it stops": {
			{0, waits, "receive 2"},
			{0, receives("a b c"), "begin a, begin b"},
			{0, finishes("a"), "begin c, done a, receive 1"},
			{0, stops, ""},
			{0, receives("d"), ""},
			{0, settles(""), "untried d"},
			{0, finishes("b"), ""},
			{0, settles(""), "done b"},
			{0, finishes("c"), ""},
			{0, settles(""), "done c"},
			{0, settles(""), "over"},
		},
		"it stops while nobody answers": {
			{0, waits, "receive 2"},
			{0, receives("a b"), "begin a, begin b"},
			{0, stops, ""},
			{0, finishes("a"), "done a"},
			{0, fallsSilent(0), "done a"},
			{0, finishes("b"), ""},
			{time.Second, fallsSilent(0), "done a, done b"},
			{9 * time.Second, fallsSilent(0), "done a, done b"},
			{time.Second, fallsSilent(2), "over"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			life := &loadLife{t: t, now: time.Unix(1, 0), load: newWorkload(2, 45*time.Second), jobs: map[string]*leasedJob{}}
			for at, step := range steps {
				if due := life.step(step); due != step.due {
					t.Fatalf("step %d: it is to %q, and not %q", at, due, step.due)
				}
			}
		})
	}
}
