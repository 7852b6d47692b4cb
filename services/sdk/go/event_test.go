package meridian

import "testing"

func TestEventSizeLimitFollowsStreamLabel(t *testing.T) {
	for label, want := range map[string]int{"": 1 << 20, "1000": 1 << 20, "5242880": 5 << 20, "10485760": 8<<20 - 16<<10} {
		limit := eventSizeLimit(map[string]string{eventBytesLabel: label})
		fits, over := Event{Value: make([]byte, want)}, Event{Value: make([]byte, want+1)}
		if fits.check(limit) != nil || over.check(limit) == nil {
			t.Errorf("label %q: size limit is %d, want %d", label, limit, want)
		}
		if cost := costOf(&fits); cost > minMemoryBytes {
			t.Errorf("event cost %d exceeds the minimum memory limit", cost)
		}
	}
}
