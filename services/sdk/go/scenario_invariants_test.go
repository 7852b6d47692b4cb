// Records the actions of scenario members, and checks the invariants of groups and queues.

package meridian

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
)

// memberAction records that a member tried, handled or failed an event, or was killed.
type memberAction struct {
	member string
	kind   string
	event  ConsumedEvent
	// The event's value, which is its sequence number in the scenario.
	number   int
	isMarked bool
	tries    uint32
}

const (
	tried     = "tried"
	handled   = "handled"
	failed    = "failed"
	wasKilled = "killed"
)

// history is the ordered log of all members' actions.
type history struct {
	mu      sync.Mutex
	actions []memberAction
	killed  map[string]bool
	changed chan struct{}
}

func newHistory() *history { return &history{killed: map[string]bool{}, changed: make(chan struct{})} }

// record appends an action, unless its member has been killed.
func (h *history) record(action memberAction) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.killed[action.member] {
		return
	}
	if action.kind == wasKilled {
		h.killed[action.member] = true
	} else {
		number, err := strconv.Atoi(string(action.event.Value))
		if err != nil {
			panic(err)
		}
		action.number = number
	}
	h.actions = append(h.actions, action)
	close(h.changed)
	h.changed = make(chan struct{})
}

// waitUntil waits for a condition. It returns false if the context ends first.
func (h *history) waitUntil(ctx context.Context, condition func() bool) bool {
	for {
		h.mu.Lock()
		isMet, changed := condition(), h.changed
		h.mu.Unlock()
		if isMet {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// finished returns the number of events that a member has handled or failed.
func (h *history) finished(member string) int {
	count := 0
	for _, action := range h.actions {
		if action.member == member && (action.kind == handled || action.kind == failed) {
			count++
		}
	}
	return count
}

// handled returns the sorted numbers of all handled events.
func (h *history) handled() []int {
	var numbers []int
	for _, action := range h.actions {
		if action.kind == handled {
			numbers = append(numbers, action.number)
		}
	}
	slices.Sort(numbers)
	return slices.Compact(numbers)
}

func (h *history) checkGroup(t *testing.T, mayRepeat bool) {
	t.Helper()
	next, seen := map[Lane]uint64{}, map[int]bool{}
	for _, action := range h.actions {
		if action.kind != handled {
			continue
		}
		if action.event.Offset < next[action.event.Lane] && !action.isMarked {
			t.Errorf("%s handled event %d out of order without MayBeRepeated", action.member, action.number)
		}
		if !mayRepeat && (seen[action.number] || action.isMarked) {
			t.Errorf("%s handled event %d again", action.member, action.number)
		}
		next[action.event.Lane] = max(next[action.event.Lane], action.event.Offset+1)
		seen[action.number] = true
	}
}

// checkQueue verifies exclusive leases, attempt counts and key order. Events n and n+keys share a key; if keys is 0, order is not checked.
func (h *history) checkQueue(t *testing.T, keys int) {
	t.Helper()
	holders, doneBy, tries := map[int]string{}, map[int]string{}, map[int]uint32{}
	for _, action := range h.actions {
		number := action.number
		switch action.kind {
		case wasKilled:
			for held, by := range holders {
				if by == action.member {
					delete(holders, held)
				}
			}
		case tried:
			if other, isHeld := holders[number]; isHeld {
				t.Errorf("%s got event %d, which %s has", action.member, number, other)
			}
			if by, isDone := doneBy[number]; isDone && !h.killed[by] {
				t.Errorf("%s got event %d, which %s had handled", action.member, number, by)
			}
			if before := tries[number]; action.tries <= before || action.tries > before+1 && len(h.killed) == 0 {
				t.Errorf("%s got event %d as try %d after try %d", action.member, number, action.tries, before)
			}
			if _, isBegun := tries[number+keys]; keys > 0 && isBegun {
				t.Errorf("%s got event %d after the next one of its key", action.member, number)
			}
			holders[number], tries[number] = action.member, action.tries
		default:
			delete(holders, number)
			if action.kind == handled {
				doneBy[number] = action.member
			}
		}
	}
}
