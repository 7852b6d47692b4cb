package meridian

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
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

// eachScenario runs each scenario file as a subtest.
func eachScenario(t *testing.T, run func(t *testing.T, spec *failoverScenario)) {
	paths, err := filepath.Glob("../scenarios/publishing/*.json")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no scenarios: %v", err)
	}
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".json"), func(t *testing.T) {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			spec := new(failoverScenario)
			reader := json.NewDecoder(bytes.NewReader(text))
			// Fail on unknown fields, which this runner would otherwise skip silently.
			reader.DisallowUnknownFields()
			if err := reader.Decode(spec); err != nil {
				t.Fatal(err)
			}
			run(t, spec)
		})
	}
}

// Failover works whether the regions are configured by endpoints or by a cluster.json.
func TestPublisherFailsOverToAnotherRegion(t *testing.T) {
	eachScenario(t, func(t *testing.T, spec *failoverScenario) {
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

// publishNumbers publishes the numbers from first to before end to partition 0, all at once.
func publishNumbers(t *testing.T, publisher *Publisher, first, end int) error {
	var deliveries []Delivery
	for number := first; number < end; number++ {
		delivery, err := publisher.Send(t.Context(), Event{Partition: new(uint32), Value: fmt.Append(nil, number)})
		if err != nil {
			return err
		}
		deliveries = append(deliveries, delivery)
	}
	for _, delivery := range deliveries {
		if _, err := delivery.Wait(t.Context()); err != nil {
			return err
		}
	}
	return nil
}

// publisherFor serves the nodes, and returns a publisher that never fails over because of a timeout.
func publisherFor(t *testing.T, nodes ...*fakeNode) *Publisher {
	var endpoints []string
	for _, node := range nodes {
		endpoint, _ := node.serve(t)
		endpoints = append(endpoints, endpoint)
	}
	publisher, err := mustConnect(t, Settings{Endpoints: endpoints}).NewPublisher(t.Context(), "s", PublisherOptions{BatchBytes: 1})
	if err != nil {
		t.Fatal(err)
	}
	publisher.failoverTimeout = time.Hour
	return publisher
}

func TestPublisherKeepsItsSessionWhenItLeavesCutOffRegion(t *testing.T) {
	us, eu := newReliableNode(1, "us"), newReliableNode(1, "eu")
	home := &meridianv1.HomeStatus{FailsOverWithTenant: true}
	us.home, eu.home, us.isCutOff = home, home, true
	publisher := publisherFor(t, us, eu)
	publisher.failoverTimeout = 50 * time.Millisecond
	if err := publishNumbers(t, publisher, 0, 3); err != nil {
		t.Fatal(err)
	}
	// Only the first session has the producer ID 1.
	if inEU := eu.numbers(t); !slices.Equal(inEU, []int{0, 1, 2}) || eu.producers > 0 || len(eu.lanes[0].known[1]) != 3 {
		t.Errorf("eu holds %v, from the producers %v", inEU, eu.lanes[0].known)
	}
}

func TestPublisherFailsOverEarlyIfThatIsLossless(t *testing.T) {
	us, eu := newReliableNode(1, "us"), newReliableNode(1, "eu")
	home := &meridianv1.HomeStatus{FailsOverWithTenant: true}
	us.home, eu.home = home, home
	usEndpoint, stopUS := us.serve(t)
	euEndpoint, _ := eu.serve(t)
	publisher, err := mustConnect(t, Settings{Endpoints: []string{usEndpoint, euEndpoint}}).NewPublisher(t.Context(), "s", PublisherOptions{})
	if err != nil {
		t.Fatal(err)
	}
	publisher.failoverTimeout = time.Hour
	if err := publishNumbers(t, publisher, 0, 1); err != nil {
		t.Fatal(err)
	}
	stopUS()
	// Both regions forward to one home.
	us.mu.Lock()
	eu.mu.Lock()
	eu.lanes = us.lanes
	eu.mu.Unlock()
	us.mu.Unlock()
	if err := publishNumbers(t, publisher, 1, 3); err != nil {
		t.Fatal(err)
	}
	if stored := eu.numbers(t); !slices.Equal(stored, []int{0, 1, 2}) {
		t.Errorf("the home holds %v", stored)
	}
}

func TestPublisherLeavesDrainingRegionWithoutErrors(t *testing.T) {
	us, eu := newReliableNode(1, "us"), newReliableNode(1, "eu")
	publisher := publisherFor(t, us, eu)
	if err := publishNumbers(t, publisher, 0, 2); err != nil {
		t.Fatal(err)
	}
	us.isClosed.Store(true)
	if err := publishNumbers(t, publisher, 2, 9); err != nil {
		t.Fatal(err)
	}
	if inUS, inEU := us.numbers(t), eu.numbers(t); !slices.Equal(inUS, []int{0, 1}) || !slices.Equal(inEU, []int{2, 3, 4, 5, 6, 7, 8}) {
		t.Errorf("us holds %v, and eu holds %v", inUS, inEU)
	}
}

func TestPublisherFailoverFollowsLaterRestriction(t *testing.T) {
	us, ap, eu := newReliableNode(1, "us"), newReliableNode(1, "ap"), newReliableNode(1, "eu")
	publisher := publisherFor(t, us, ap, eu)
	if err := publishNumbers(t, publisher, 0, 1); err != nil {
		t.Fatal(err)
	}
	for _, node := range []*fakeNode{us, ap, eu} {
		node.mu.Lock()
		node.streamRegions = []*meridianv1.StreamRegion{{Name: "eu", State: meridianv1.StreamRegion_STATE_ACTIVE}}
		node.mu.Unlock()
	}
	us.isClosed.Store(true)
	if err := publishNumbers(t, publisher, 1, 3); err != nil {
		t.Fatal(err)
	}
	if ap.stored() > 0 || !slices.Equal(eu.numbers(t), []int{1, 2}) {
		t.Errorf("eu holds %v, and ap holds %d events", eu.numbers(t), ap.stored())
	}
}

func TestPublisherSendsRestrictedEventsOnlyToAllowedRegions(t *testing.T) {
	restrictedNode := func(region string) *fakeNode {
		node := newReliableNode(1, region)
		node.streamRegions = []*meridianv1.StreamRegion{{Name: "eu", State: meridianv1.StreamRegion_STATE_ACTIVE}}
		return node
	}
	us, ap, eu := restrictedNode("us"), restrictedNode("ap"), restrictedNode("eu")
	if err := publishNumbers(t, publisherFor(t, us, ap, eu), 0, 3); err != nil {
		t.Fatal(err)
	}
	var rejection *Error
	if err := publishNumbers(t, publisherFor(t, us, ap), 3, 4); !errors.As(err, &rejection) || !slices.Equal(rejection.AllowedRegions(), []string{"eu"}) {
		t.Errorf("the error does not name the allowed regions: %v", err)
	}
	if elsewhere := us.stored() + ap.stored(); elsewhere > 0 || !slices.Equal(eu.numbers(t), []int{0, 1, 2}) {
		t.Errorf("eu holds %v, and the other regions hold %d events", eu.numbers(t), elsewhere)
	}
}
