package meridian

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"
)

// failoverScenario is a scenario in services/sdk/scenarios/publishing. The README there describes the format.
type failoverScenario struct {
	Says            string
	RepeatElsewhere bool `json:"repeat_elsewhere"`
	Steps           []struct {
		Publish, Send int
		Silence, Lose string
	}
	Expect struct{ US, EU, Unknown []int }
}

// Failover works whether the regions are configured by endpoints or by a cluster.json.
func TestPublisherFailsOverToAnotherRegion(t *testing.T) {
	eachScenario(t, "publishing/", func(t *testing.T, spec *failoverScenario) {
		t.Run("by endpoints", func(t *testing.T) {
			spec.run(t, func(usEndpoint, euEndpoint string) Settings {
				return Settings{Endpoints: []string{usEndpoint, euEndpoint}}
			})
		})
		t.Run("by a cluster.json", func(t *testing.T) {
			spec.run(t, func(usEndpoint, euEndpoint string) Settings {
				file := filepath.Join(t.TempDir(), "cluster.json")
				text := fmt.Sprintf(`{"regions":[{"name":"us","nodes":[{"endpoint":%q}]},{"name":"eu","nodes":[{"endpoint":%q}]}]}`, usEndpoint, euEndpoint)
				if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
					t.Fatal(err)
				}
				return Settings{Cluster: file}
			})
		})
	})
}

func (s *failoverScenario) run(t *testing.T, settings func(usEndpoint, euEndpoint string) Settings) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	regions := map[string]*fakeNode{"us": newReliableNode(1, "us"), "eu": newReliableNode(1, "eu")}
	usEndpoint, stopUS := regions["us"].serve(t)
	euEndpoint, stopEU := regions["eu"].serve(t)
	stops := map[string]func(){"us": stopUS, "eu": stopEU}
	publisher, err := mustConnect(t, settings(usEndpoint, euEndpoint)).NewPublisher(ctx, "s", PublisherOptions{RepeatElsewhere: s.RepeatElsewhere})
	if err != nil {
		t.Fatal(err)
	}
	publisher.failoverTimeout = 300 * time.Millisecond
	var deliveries []Delivery
	send := func(count int) {
		for range count {
			delivery, err := publisher.Send(ctx, Event{Partition: new(uint32), Value: fmt.Append(nil, len(deliveries))})
			if err != nil {
				t.Fatal(err)
			}
			deliveries = append(deliveries, delivery)
		}
	}
	until := func(condition func() bool) {
		for !condition() {
			if !sleep(ctx, time.Millisecond) {
				t.Fatal("timed out waiting for the condition")
			}
		}
	}
	for _, step := range s.Steps {
		switch {
		case step.Publish > 0:
			send(step.Publish)
			for _, delivery := range deliveries[len(deliveries)-step.Publish:] {
				if _, err := delivery.Wait(ctx); err != nil {
					t.Fatal(err)
				}
			}
		case step.Silence != "":
			regions[step.Silence].dropsResponses.Store(true)
		case step.Send > 0:
			send(step.Send)
			for _, region := range regions {
				until(func() bool { return !region.dropsResponses.Load() || region.stored() == len(deliveries) })
			}
		case step.Lose != "":
			stops[step.Lose]()
			regions[step.Lose].dropsResponses.Store(false)
			until(func() bool {
				publisher.mu.Lock()
				defer publisher.mu.Unlock()
				return publisher.lastErr != nil
			})
		default:
			t.Fatalf("unknown step: %+v", step)
		}
	}
	var unknown []int
	for number, delivery := range deliveries {
		var failed *PublishError
		if _, err := delivery.Wait(ctx); errors.As(err, &failed) && failed.MayBeStored {
			unknown = append(unknown, number)
		} else if err != nil {
			t.Errorf("event %d: %v", number, err)
		}
	}
	if !slices.Equal(unknown, s.Expect.Unknown) {
		t.Errorf("unexpected events with MayBeStored: %v", unknown)
	}
	for name, expected := range map[string][]int{"us": s.Expect.US, "eu": s.Expect.EU} {
		if got := regions[name].numbers(t); !slices.Equal(got, expected) {
			t.Errorf("%s holds %v", name, got)
		}
	}
}

// numbers returns the values in partition 0 as integers.
func (n *fakeNode) numbers(t *testing.T) (numbers []int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, event := range n.lanes[0].events {
		number, err := strconv.Atoi(string(event.Value))
		if err != nil {
			t.Fatal(err)
		}
		numbers = append(numbers, number)
	}
	return numbers
}
