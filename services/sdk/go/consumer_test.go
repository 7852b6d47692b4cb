package meridian

import (
	"testing"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestReconnectSendsTheInitialPurgeGeneration(t *testing.T) {
	consumer := &Consumer{options: ConsumerOptions{LatestByKey: true}}
	first, second := &subscription{consumer: consumer}, &subscription{consumer: consumer}
	started := &meridianv1.SubscribeStarted{StreamId: 1, Cursor: (&position{stream: 1}).bytes(), LatestByKey: true, InitialPurgeGeneration: 7}
	if err := first.handleMessage(&meridianv1.SubscribeResponse{Response: &meridianv1.SubscribeResponse_Started{Started: started}}); err != nil {
		t.Fatal(err)
	}
	if start, err := second.start(); err != nil || start.GetInitialPurgeGeneration() != 7 {
		t.Fatalf("got %v and error %v, want generation 7", start, err)
	}
}
