package meridian

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc/metadata"
)

func TestRejectsSecondBootstrapOfSameCluster(t *testing.T) {
	var pinned bootstrapPin
	for _, step := range []struct {
		received, sent string
		isAccepted     bool
	}{{"a/1", "a/1", true}, {"a/2", "a/1", false}, {"a/1", "a/1", true}, {"b/2", "b/2", true}} {
		err := pinned.accept(metadata.Pairs(bootstrapIDKey, step.received))
		sent, _ := metadata.FromOutgoingContext(pinned.attach(context.Background()))
		if (err == nil) != step.isAccepted || !slices.Equal(sent.Get(bootstrapIDKey), []string{step.sent}) {
			t.Errorf("after %s: error %v, next request names %v", step.received, err, sent.Get(bootstrapIDKey))
		}
	}
}
