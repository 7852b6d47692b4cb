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

// lostRegion is a scenario of services/sdk/scenarios/publishing; the README there says what it means.
type lostRegion struct {
	Says            string
	RepeatElsewhere bool `json:"repeat_elsewhere"`
	Steps           []struct {
		Publish, Send int
		Silence, Lose string
	}
	Expect struct{ US, EU, Unknown []int }
}

// A region is lost, and the publisher goes on in another one, however the settings name them.
func TestAnotherRegion(t *testing.T) {
	eachScenario(t, "publishing/", func(t *testing.T, of *lostRegion) {
		t.Run("by endpoints", func(t *testing.T) {
			of.play(t, func(here, there string) Settings { return Settings{Endpoints: []string{here, there}} })
		})
		t.Run("by a cluster.json", func(t *testing.T) {
			of.play(t, func(here, there string) Settings {
				file := filepath.Join(t.TempDir(), "cluster.json")
				text := fmt.Sprintf(`{"regions":[{"name":"us","nodes":[{"endpoint":%q}]},{"name":"eu","nodes":[{"endpoint":%q}]}]}`, here, there)
				if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
					t.Fatal(err)
				}
				return Settings{Cluster: file}
			})
		})
	})
}

func (s *lostRegion) play(t *testing.T, settings func(here, there string) Settings) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	regions := map[string]*fakeNode{"us": newCalmNode(1, "us"), "eu": newCalmNode(1, "eu")}
	here, stopHere := regions["us"].serve(t)
	there, stopThere := regions["eu"].serve(t)
	stops := map[string]func(){"us": stopHere, "eu": stopThere}
	publisher, err := connected(t, settings(here, there)).NewPublisher(ctx, "s", PublisherOptions{RepeatElsewhere: s.RepeatElsewhere})
	if err != nil {
		t.Fatal(err)
	}
	publisher.patience = 300 * time.Millisecond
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
	until := func(so func() bool) {
		for !so() {
			if !sleep(ctx, time.Millisecond) {
				t.Fatal("it does not come to that")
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
			regions[step.Silence].isSilent.Store(true)
		case step.Send > 0:
			send(step.Send)
			for _, region := range regions {
				until(func() bool { return !region.isSilent.Load() || region.stored() == len(deliveries) })
			}
		case step.Lose != "":
			stops[step.Lose]()
			regions[step.Lose].isSilent.Store(false)
			until(func() bool {
				publisher.mu.Lock()
				defer publisher.mu.Unlock()
				return publisher.trouble != nil
			})
		default:
			t.Fatalf("a step that nobody knows: %+v", step)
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
		t.Errorf("it is unknown whether %v are stored", unknown)
	}
	for name, expected := range map[string][]int{"us": s.Expect.US, "eu": s.Expect.EU} {
		if got := regions[name].numbers(t); !slices.Equal(got, expected) {
			t.Errorf("%s holds %v", name, got)
		}
	}
}

// numbers are the values of partition 0.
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
