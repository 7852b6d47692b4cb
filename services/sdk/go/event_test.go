package meridian

import "testing"

func TestAnEventMayBeAsLargeAsItsStreamTakesIt(t *testing.T) {
	for label, most := range map[string]int{"": 1 << 20, "1000": 1 << 20, "5242880": 5 << 20, "10485760": 8<<20 - 16<<10} {
		limit := eventBytesOf(map[string]string{eventBytesLabel: label})
		fits, over := Event{Value: make([]byte, most)}, Event{Value: make([]byte, most+1)}
		if fits.check(limit) != nil || over.check(limit) == nil {
			t.Errorf("with %q events of %d bytes are taken, and not of %d", label, limit, most)
		}
		if cost := costOf(&fits); cost > leastMemory {
			t.Errorf("an event would wait for ever for %d bytes", cost)
		}
	}
}
