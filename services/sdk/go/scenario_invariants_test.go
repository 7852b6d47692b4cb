package meridian

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"testing"
)

// deed is what a member did with an event, or that it was killed.
type deed struct {
	member string
	what   string
	event  ConsumedEvent
	// The event's own number.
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

// history has what members did, in its order.
type history struct {
	mu      sync.Mutex
	deeds   []deed
	killed  map[string]bool
	changed chan struct{}
}

func newHistory() *history { return &history{killed: map[string]bool{}, changed: make(chan struct{})} }

// note takes nothing from those who are killed.
func (h *history) note(deed deed) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.killed[deed.member] {
		return
	}
	if deed.what == wasKilled {
		h.killed[deed.member] = true
	} else {
		number, err := strconv.Atoi(string(deed.event.Value))
		if err != nil {
			panic(err)
		}
		deed.number = number
	}
	h.deeds = append(h.deeds, deed)
	close(h.changed)
	h.changed = make(chan struct{})
}

// until waits until it is so. False: the context ended before.
func (h *history) until(ctx context.Context, so func() bool) bool {
	for {
		h.mu.Lock()
		isSo, changed := so(), h.changed
		h.mu.Unlock()
		if isSo {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// finished is how many events a member has finished, whatever came of them.
func (h *history) finished(member string) int {
	count := 0
	for _, deed := range h.deeds {
		if deed.member == member && (deed.what == handled || deed.what == failed) {
			count++
		}
	}
	return count
}

// handled are the numbers of all events that are.
func (h *history) handled() []int {
	var numbers []int
	for _, deed := range h.deeds {
		if deed.what == handled {
			numbers = append(numbers, deed.number)
		}
	}
	slices.Sort(numbers)
	return slices.Compact(numbers)
}

func (h *history) checkGroup(t *testing.T, mayRepeat bool) {
	t.Helper()
	next, seen := map[Lane]uint64{}, map[int]bool{}
	for _, deed := range h.deeds {
		if deed.what != handled {
			continue
		}
		if deed.event.Offset < next[deed.event.Lane] && !deed.isMarked {
			t.Errorf("%s handled event %d behind its successors, and it was not marked", deed.member, deed.number)
		}
		if !mayRepeat && (seen[deed.number] || deed.isMarked) {
			t.Errorf("%s handled event %d again", deed.member, deed.number)
		}
		next[deed.event.Lane] = max(next[deed.event.Lane], deed.event.Offset+1)
		seen[deed.number] = true
	}
}

// checkQueue knows events of one key by their distance; 0: there is no order.
func (h *history) checkQueue(t *testing.T, keys int) {
	t.Helper()
	holders, doneBy, tries := map[int]string{}, map[int]string{}, map[int]uint32{}
	for _, deed := range h.deeds {
		number := deed.number
		switch deed.what {
		case wasKilled:
			for held, by := range holders {
				if by == deed.member {
					delete(holders, held)
				}
			}
		case tried:
			if other, isHeld := holders[number]; isHeld {
				t.Errorf("%s got event %d, which %s has", deed.member, number, other)
			}
			if by, isDone := doneBy[number]; isDone && !h.killed[by] {
				t.Errorf("%s got event %d, which %s had handled", deed.member, number, by)
			}
			if before := tries[number]; deed.tries <= before || deed.tries > before+1 && len(h.killed) == 0 {
				t.Errorf("%s got event %d as try %d after try %d", deed.member, number, deed.tries, before)
			}
			if _, isBegun := tries[number+keys]; keys > 0 && isBegun {
				t.Errorf("%s got event %d after the next one of its key", deed.member, number)
			}
			holders[number], tries[number] = deed.member, deed.tries
		default:
			delete(holders, number)
			if deed.what == handled {
				doneBy[number] = deed.member
			}
		}
	}
}
