package meridian

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc/metadata"
)

func TestASecondFoundingIsRejectedAndAnotherClusterIsNot(t *testing.T) {
	var pinned founding
	for _, step := range []struct {
		answered, sent string
		isAccepted     bool
	}{{"a/1", "a/1", true}, {"a/2", "a/1", false}, {"a/1", "a/1", true}, {"b/2", "b/2", true}} {
		err := pinned.accept(metadata.Pairs(foundingKey, step.answered))
		sent, _ := metadata.FromOutgoingContext(pinned.attach(context.Background()))
		if (err == nil) != step.isAccepted || !slices.Equal(sent.Get(foundingKey), []string{step.sent}) {
			t.Errorf("after %s: error %v, next request names %v", step.answered, err, sent.Get(foundingKey))
		}
	}
}
