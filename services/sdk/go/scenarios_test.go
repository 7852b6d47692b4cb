// Runs the group and queue scenarios that all clients share.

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

	"google.golang.org/protobuf/encoding/protojson"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Directory of the scenarios that every client runs. Its README describes the format.
const scenarios = "../scenarios/"

const scenarioName = "work"

type scenario struct {
	Says       string
	Partitions uint32
	Group      *struct {
		SessionMs int64 `json:"session_ms"`
	}
	Queue   json.RawMessage
	Fails   map[int]uint32
	Rejects []int
	Steps   []struct {
		Publish     int
		Keys        int
		Join        string
		Concurrency int
		Handle      int
		By          string
		Leave       string
		Kill        string
	}
	Expect struct {
		Repeats *bool
		Dead    []int
	}
}

// eachScenario decodes each scenario file with the given prefix into a T, and runs it as a subtest.
func eachScenario[T any](t *testing.T, prefix string, run func(t *testing.T, spec *T)) {
	paths, err := filepath.Glob(scenarios + prefix + "*.json")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no scenarios: %v", err)
	}
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".json"), func(t *testing.T) {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			spec := new(T)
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

func TestQueueScenarios(t *testing.T) {
	eachScenario(t, "queue-", func(t *testing.T, spec *scenario) {
		withFakeQueue(t, spec.Partitions, func(t *testing.T, _ *fakeQueue, connect func() *Client) { runScenario(t, spec, connect) })
	})
}

func TestLiveScenarios(t *testing.T) {
	eachScenario(t, "", func(t *testing.T, spec *scenario) {
		runScenario(t, spec, func() *Client { return mustConnect(t, Settings{}) })
	})
}

// scenarioRunner holds the state of a running scenario.
type scenarioRunner struct {
	*scenario
	*history
	t       *testing.T
	connect func() *Client
	client  *Client
	stream  string
	members map[string]*scenarioMember
	// Number of published events, and of distinct keys. keys is 0 if the events are unordered.
	published, keys int
	isOrdered       bool
}

// scenarioMember is a member of a group, or a queue's worker.
type scenarioMember struct {
	client *Client
	// Each permit lets the member finish one event. Closing the channel removes the limit.
	permits chan struct{}
	stop    context.CancelFunc
	ended   chan error
}

func runScenario(t *testing.T, spec *scenario, connect func() *Client) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	s := &scenarioRunner{
		scenario: spec, history: newHistory(), t: t, connect: connect, client: connect(), members: map[string]*scenarioMember{},
		stream: "scenario-" + strings.ReplaceAll(filepath.Base(t.Name()), "_", "-"),
	}
	s.prepare(ctx)
	for _, step := range spec.Steps {
		switch {
		case step.Publish > 0:
			s.publish(ctx, step.Publish, step.Keys)
		case step.Join != "":
			s.members[step.Join] = s.join(step.Join, max(step.Concurrency, 1))
		case step.Handle > 0:
			member, wanted := s.members[step.By], 0
			s.waitUntil(ctx, func() bool { wanted = s.finished(step.By) + step.Handle; return true })
			for range step.Handle {
				member.permits <- struct{}{}
			}
			s.await(ctx, step.By+" is slow", func() bool { return s.finished(step.By) >= wanted })
		case step.Leave != "":
			s.leave(step.Leave)
		case step.Kill != "":
			member := s.members[step.Kill]
			s.record(memberAction{member: step.Kill, kind: wasKilled})
			_ = member.client.Close()
			close(member.permits)
			<-member.ended
			delete(s.members, step.Kill)
		default:
			t.Fatalf("unknown step: %+v", step)
		}
	}
	for _, member := range s.members {
		close(member.permits)
		member.permits = nil
	}
	var all []int
	for number := range s.published {
		if !slices.Contains(spec.Expect.Dead, number) {
			all = append(all, number)
		}
	}
	s.await(ctx, "events are left out", func() bool { return slices.Equal(s.handled(), all) })
	for len(spec.Expect.Dead) > len(s.deadLetters(ctx)) {
		if !sleep(ctx, 100*time.Millisecond) {
			t.Fatalf("the dead letters are %v", s.deadLetters(t.Context()))
		}
	}
	for name := range s.members {
		s.leave(name)
	}
	if got := s.handled(); !slices.Equal(got, all) {
		t.Errorf("handled: %v", got)
	}
	if spec.Queue == nil {
		s.checkGroup(t, spec.Expect.Repeats == nil || *spec.Expect.Repeats)
		return
	}
	s.checkQueue(t, s.keys)
	if dead := s.deadLetters(ctx); !slices.Equal(dead, spec.Expect.Dead) {
		t.Errorf("the dead letters are %v, and not %v", dead, spec.Expect.Dead)
	}
}

func (s *scenarioRunner) await(ctx context.Context, otherwise string, condition func() bool) {
	s.t.Helper()
	if !s.waitUntil(ctx, condition) {
		s.t.Fatalf("%s: of %d events these are handled: %v", otherwise, s.published, s.handled())
	}
}

func (s *scenarioRunner) prepare(ctx context.Context) {
	name, err := s.client.Stream(ctx, s.stream)
	if err != nil {
		s.t.Fatal(err)
	}
	create := &meridianv1.CreateStreamRequest{Stream: name, Settings: &meridianv1.StreamSettings{Partitions: s.Partitions}}
	if _, err := meridianv1.NewStreamServiceClient(s.client).CreateStream(ctx, create); err != nil {
		s.t.Fatal(err)
	}
	if s.Queue == nil {
		return
	}
	settings := &meridianv1.QueueSettings{}
	if err := protojson.Unmarshal(s.Queue, settings); err != nil {
		s.t.Fatal(err)
	}
	put := &meridianv1.PutQueueRequest{Stream: name, Group: scenarioName, Settings: settings}
	if _, err := meridianv1.NewQueueServiceClient(s.client).PutQueue(ctx, put); err != nil {
		s.t.Fatal(err)
	}
	s.isOrdered = settings.GetOrderedByKey()
}

func (s *scenarioRunner) publish(ctx context.Context, count, keys int) {
	publisher, err := s.client.NewPublisher(ctx, s.stream, PublisherOptions{})
	if err != nil {
		s.t.Fatal(err)
	}
	for range count {
		event := Event{Value: strconv.AppendInt(nil, int64(s.published), 10)}
		if keys > 0 {
			event.Key = fmt.Append(nil, "k", s.published%keys)
		} else {
			partition := uint32(s.published) % s.Partitions
			event.Partition = &partition
		}
		if _, err := publisher.Send(ctx, event); err != nil {
			s.t.Fatal(err)
		}
		s.published++
	}
	if s.isOrdered {
		s.keys = keys
	}
	if err := publisher.Close(ctx); err != nil {
		s.t.Fatal(err)
	}
}

// join starts a member with its own client.
func (s *scenarioRunner) join(name string, concurrency int) *scenarioMember {
	ctx, stop := context.WithCancel(s.t.Context())
	member := &scenarioMember{client: s.connect(), permits: make(chan struct{}, 1000), stop: stop, ended: make(chan error, 1)}
	permits := member.permits
	if s.Queue == nil {
		options := GroupOptions{}
		if s.Group != nil {
			options.SessionTimeout = time.Duration(s.Group.SessionMs) * time.Millisecond
		}
		consumer, err := member.client.NewGroupConsumer(s.stream, scenarioName, options)
		if err != nil {
			s.t.Fatal(err)
		}
		go func() { member.ended <- s.consume(ctx, name, consumer, permits) }()
		return member
	}
	worker, err := member.client.NewQueueWorker(s.stream, scenarioName, WorkerOptions{Concurrency: concurrency, Name: name})
	if err != nil {
		s.t.Fatal(err)
	}
	go func() {
		member.ended <- worker.Run(ctx, func(_ context.Context, job *Job) error { return s.handle(name, job, permits) })
	}()
	return member
}

func (s *scenarioRunner) consume(ctx context.Context, name string, consumer *GroupConsumer, permits <-chan struct{}) error {
	for event, err := range consumer.Events(ctx) {
		if errors.Is(err, context.Canceled) {
			break
		}
		if err != nil {
			return err
		}
		action := memberAction{member: name, kind: tried, event: event.ConsumedEvent, isMarked: event.MayBeRepeated}
		s.record(action)
		<-permits
		action.kind = handled
		s.record(action)
	}
	return consumer.Close(ctx)
}

func (s *scenarioRunner) handle(name string, job *Job, permits <-chan struct{}) error {
	action := memberAction{member: name, kind: tried, event: job.ConsumedEvent, tries: job.Tries}
	s.record(action)
	<-permits
	number, err := strconv.Atoi(string(job.Value))
	switch {
	case err != nil:
	case slices.Contains(s.Rejects, number):
		err = Reject(errors.New("it can never be handled"))
	case job.Tries <= s.Fails[number]:
		err = errors.New("not this time")
	}
	action.kind = handled
	if err != nil {
		action.kind = failed
	}
	s.record(action)
	return err
}

// leave stops a member and waits for its running handlers.
func (s *scenarioRunner) leave(name string) {
	member := s.members[name]
	delete(s.members, name)
	member.stop()
	if member.permits != nil {
		close(member.permits)
	}
	if err := <-member.ended; err != nil {
		s.t.Errorf("%s ended with %v", name, err)
	}
}

// deadLetters returns the sorted numbers of the dead-lettered events.
func (s *scenarioRunner) deadLetters(ctx context.Context) (dead []int) {
	if s.Queue == nil {
		return nil
	}
	consumer, err := s.client.NewConsumer(s.stream+"."+scenarioName+".dead", ConsumerOptions{UntilCaughtUp: true})
	if err != nil {
		s.t.Fatal(err)
	}
	for event, err := range consumer.Events(ctx) {
		if ReasonOf(err) == ReasonStreamNotFound {
			return nil
		}
		number, failure := strconv.Atoi(string(event.Value))
		if err = errors.Join(err, failure); err != nil {
			s.t.Fatal(err)
		}
		dead = append(dead, number)
	}
	slices.Sort(dead)
	return dead
}
