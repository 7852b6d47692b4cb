// Package model runs every kind of client at once against real processes, under random operations and faults. Every acknowledged event
// must reach every reader in key order, or be reported to that reader as a gap. The seed fixes the operations and their order, but not
// the timing.
package model

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

const stream = "orders"

var (
	firstSeed = flag.Uint64("seed", 0, "first seed")
	seeds     = flag.Uint64("seeds", 2, "number of scenarios")
	rounds    = flag.Int("rounds", 1, "how often a scenario runs each operation")
)

type streamKind string

const (
	regionalStream streamKind = "regional"
	homeStream     streamKind = "home"
	orderedStream  streamKind = "ordered"
)

// The seed selects a layout. infra/runner/scenarios.py has a scenario for each.
var layouts = []struct {
	kind    streamKind
	regions string
	nodes   int
}{
	{orderedStream, "us,eu,ap", 1},
	{regionalStream, "us,eu", 3},
	{homeStream, "us,eu,ap", 1},
	{regionalStream, "us,eu,ap", 1},
	{homeStream, "us,eu", 3},
	{orderedStream, "us,eu,ap", 3},
}

type task func(context.Context) error

// application restarts a client after every error, as a supervisor would.
type application struct {
	*scenario
	name   string
	task   task
	cancel context.CancelFunc // nil while stopped
	done   chan struct{}
}

func (a *application) start() {
	if a.cancel != nil {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	previous, done := a.done, make(chan struct{})
	a.cancel, a.done = cancel, done
	go func() {
		defer close(done)
		if previous != nil {
			<-previous
		}
		for ctx.Err() == nil {
			if err := a.task(ctx); err != nil && ctx.Err() == nil {
				a.log("%s restarts after: %v", a.name, err)
				time.Sleep(300 * time.Millisecond)
			}
		}
	}()
}

// stop does not wait: a client whose region is down takes a while to give up.
func (a *application) stop() {
	if a.cancel != nil {
		a.cancel()
		a.cancel = nil
	}
}

func stopAll(applications []*application) {
	for _, a := range applications {
		a.stop()
	}
	for _, a := range applications {
		<-a.done
	}
}

type scenario struct {
	*cluster
	random           *rand.Rand
	startTime        time.Time
	model            model
	clients          map[*region]*meridian.Client
	writers, readers []*application
	// Each function verifies one reader, once the cluster is healthy and the publishers have stopped.
	verifiers []func(expected []*event, deadline time.Time)

	partitions atomic.Uint32
	home       atomic.Pointer[region] // only for a home stream
	deadRegion *region
	hasQuota   bool
	restores   int
}

func (s *scenario) log(format string, args ...any) {
	s.t.Logf("%6.1f s  %s", time.Since(s.startTime).Seconds(), fmt.Sprintf(format, args...))
}

func (s *scenario) check(reader string, err error) {
	if err != nil {
		s.t.Errorf("%s: %v", reader, err)
	}
}

func (s *scenario) launch(list *[]*application, name string, t task) {
	a := &application{scenario: s, name: name, task: t}
	*list = append(*list, a)
	a.start()
}

// expect registers a reader that must get every event. lost, if given, counts the events that the server reports as lost for it.
func (s *scenario) expect(name string, guaranteed guarantees, lost func() (int, error)) *observations {
	seen := &observations{}
	s.model.readers = append(s.model.readers, seen)
	s.verifiers = append(s.verifiers, func(expected []*event, deadline time.Time) {
		s.check(name, poll(deadline, func() error {
			missing := s.model.unreported(seen, expected)
			if len(missing) > 0 && lost != nil && s.model.mayBeTrimmed(missing[len(missing)-1]) {
				if count, err := lost(); err != nil || count >= len(missing) {
					return err
				}
			}
			return describeMissing(missing)
		}))
		s.check(name, s.model.checkOrder(seen, guaranteed))
	})
	return seen
}

func (s *scenario) lostJobs(r *region, queue string) func() (int, error) {
	return func() (int, error) {
		var description struct{ Queue struct{ Dropped int } }
		output, err := s.try(r, "queue", "describe", stream, queue, "--json")
		if err == nil {
			err = json.Unmarshal(output, &description)
		}
		return description.Queue.Dropped, err
	}
}

func (s *scenario) startClients() {
	first := s.Regions[0]
	s.run(first, "group", "create", stream, "global-group", "--scope", "global")
	s.run(first, "queue", "create", stream, "global-queue", "--scope", "global", "--ordered-by-key", "--lease", "2s", "--max-tries", "1000")
	globalGroup := s.expect("global group", guarantees{orderAcrossLanes: true}, nil)
	globalQueue := s.expect("global queue", guarantees{orderAcrossLanes: true}, s.lostJobs(first, "global-queue"))
	for _, r := range s.Regions {
		client := s.connect(r)
		s.clients[r] = client
		newWriter := func(kind string) *writer {
			return &writer{scenario: s, name: kind + "-" + r.Name, region: r, random: rand.New(rand.NewPCG(s.random.Uint64(), 0))}
		}
		grpc, kafka, transactional := newWriter("grpc"), newWriter("kafka"), newWriter("transactional")
		s.launch(&s.writers, grpc.name, func(ctx context.Context) error { return grpc.grpc(ctx, client) })
		s.launch(&s.writers, kafka.name, kafka.kafka)
		s.launch(&s.writers, transactional.name, transactional.transactional)

		s.run(r, "queue", "create", stream, "ordered", "--ordered-by-key", "--lease", "2s", "--max-tries", "1000")
		plain, latest, group, queue, kafkaGroup := "plain-"+r.Name, "latest-"+r.Name, "group-"+r.Name, "queue-"+r.Name, "kafka-group-"+r.Name
		table := &observations{}
		s.verifiers = append(s.verifiers, func(expected []*event, deadline time.Time) {
			s.check(latest, poll(deadline, func() error { return s.model.checkTable(table, expected) }))
			s.check(latest, s.model.checkOrder(table, guarantees{exactlyOnce: true, orderAcrossLanes: true}))
			s.check("a new "+latest, s.model.checkTable(s.readAll(r, stream, true), expected))
		})
		s.launch(&s.readers, plain, s.plainReader(client, stream, meridian.ConsumerOptions{}, s.expect(plain, guarantees{exactlyOnce: true, orderAcrossLanes: true, streamOrder: true}, nil)))
		s.launch(&s.readers, latest, s.plainReader(client, stream, meridian.ConsumerOptions{LatestByKey: true}, table))
		s.launch(&s.readers, group, s.groupMember(client, "regional", s.expect(group, guarantees{orderAcrossLanes: true, streamOrder: true}, nil)))
		s.launch(&s.readers, queue, s.queueWorker(client, "ordered", s.expect(queue, guarantees{orderAcrossLanes: true}, s.lostJobs(r, "ordered"))))
		s.launch(&s.readers, kafkaGroup, s.kafkaMember(r, "kafka", s.expect(kafkaGroup, guarantees{streamOrder: true}, nil)))
		// A group with several members waits neither for a region that is down nor for a Kafka producer with an old partition count.
		shared := s.expect("shared-"+group, guarantees{orderAcrossLanesOf: grpc.name}, nil)
		s.launch(&s.readers, "fast-shared-"+group, s.groupMember(client, "shared", shared))
		s.launch(&s.readers, "slow-shared-"+group, s.slowGroupMember(client, "shared", 5*time.Millisecond, shared))
		s.launch(&s.readers, "global-"+group, s.groupMember(client, "global-group", globalGroup))
		s.launch(&s.readers, "global-"+queue, s.queueWorker(client, "global-queue", globalQueue))
	}
}

func runScenario(t *testing.T, seed uint64) {
	layout := layouts[seed%uint64(len(layouts))]
	s := &scenario{cluster: startCluster(t, layout.regions, layout.nodes), random: rand.New(rand.NewPCG(seed, 0)), startTime: time.Now(), clients: map[*region]*meridian.Client{}}
	s.log("to repeat these operations: chaos/model/test.sh -seed %d -seeds 1 -rounds %d", seed, *rounds)
	s.partitions.Store(2)
	s.model.kind = layout.kind
	create, operations := []string{"stream", "create", stream, "--partitions", "2"}, operations
	switch layout.kind {
	case homeStream:
		s.home.Store(s.Regions[0])
		create, operations = append(create, "--home", s.Regions[0].Name), slices.Concat(operations, homeOperations)
	case orderedStream:
		create, operations = append(create, "--order", "global"), slices.Concat(operations, homeOperations)
	case regionalStream:
	}
	s.log("create the %s stream", layout.kind)
	s.run(s.Regions[0], create...)
	defer func() { stopAll(append(s.writers, s.readers...)) }()
	s.startClients()
	pause := func() { time.Sleep(time.Duration(500+s.random.IntN(1500)) * time.Millisecond) }
	for range *rounds {
		for _, i := range s.random.Perm(len(operations)) {
			pause()
			operations[i](s)
		}
	}
	pause()
	s.log("heal")
	s.heal()
	for _, r := range s.readers {
		r.start()
	}
	// Every publisher must recover, and a scenario in which one stored nothing would prove little.
	healed := time.Now()
	eventually(t, "every publisher has an event acknowledged", func() error {
		active := map[string]bool{}
		for _, e := range s.model.acknowledged() {
			active[e.writer] = active[e.writer] || e.sent.After(healed)
		}
		for _, r := range s.Regions {
			if !s.allowsTransactions(r) {
				active["transactional-"+r.Name] = true
			}
		}
		for _, w := range s.writers {
			if !active[w.name] {
				return fmt.Errorf("%s has none", w.name)
			}
		}
		return nil
	})
	stopAll(s.writers)

	expected := s.model.acknowledged()
	s.log("verify %d acknowledged events of %d", len(expected), len(s.model.events))
	deadline := time.Now().Add(eventuallyTimeout)
	for _, verify := range s.verifiers {
		verify(expected, deadline)
	}
	s.check("all readers", s.model.checkPositions())
	restored := s.restoreAndCheck(s.liveRegion(), expected)
	eventually(t, restored+" has the same table", func() error { return s.model.checkTable(s.readAll(s.Regions[0], restored, true), expected) })
}

func TestModel(t *testing.T) {
	if os.Getenv("MERIDIAN_BIN") == "" {
		t.Fatal("MERIDIAN_BIN must name the meridian binary")
	}
	for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) { runScenario(t, seed) })
	}
}
