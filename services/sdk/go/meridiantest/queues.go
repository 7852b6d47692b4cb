// Leases the events of work queues.

package meridiantest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/internal/wire"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	deadLetterHeaderPrefix = "meridian-dead-"
	deliverAtHeader        = "meridian-deliver-at"
)

type queue struct {
	settings *meridianv1.QueueSettings
	// The unfinished events, and the dead letters that have not been redriven.
	jobs []*job
	dead []*event
}

type job struct {
	*event
	tries     uint32
	deliverAt time.Time
	// Nil unless a worker has the event.
	lease []byte
}

// resolveSettings fills in the defaults of a real cluster.
func resolveSettings(g *group, requested *meridianv1.QueueSettings) *meridianv1.QueueSettings {
	return &meridianv1.QueueSettings{
		LeaseMs: cmp.Or(requested.GetLeaseMs(), 30_000), MaxTries: cmp.Or(requested.GetMaxTries(), 5),
		RetryAfterMs: cmp.Or(requested.GetRetryAfterMs(), 1000), OrderedByKey: requested.GetOrderedByKey(), DelayMs: requested.GetDelayMs(),
		DeadLetters: cmp.Or(requested.GetDeadLetters(), g.stream.name+"."+strings.ReplaceAll(g.name, ".", "_")+".dead"),
	}
}

func (n *node) PutQueue(_ context.Context, request *meridianv1.PutQueueRequest) (*meridianv1.PutQueueResponse, error) {
	from := &meridianv1.GroupStart{From: &meridianv1.GroupStart_Cursor{Cursor: request.GetStartCursor()}}
	if request.GetStartLatest() {
		from.From = &meridianv1.GroupStart_Latest{Latest: &meridianv1.Latest{}}
	}
	existing, _ := n.group(request.GetStream(), request.GetGroup())
	g, err := n.openGroup(request.GetStream(), request.GetGroup(), from, true)
	if err != nil {
		return nil, err
	}
	g.queue.settings = resolveSettings(g, request.GetSettings())
	if request.Filter != nil {
		g.filter = request.GetFilter()
	}
	n.notify()
	return &meridianv1.PutQueueResponse{Settings: g.queue.settings, Filter: g.filter, Existed: existing != nil}, nil
}

func (n *node) Receive(ctx context.Context, request *meridianv1.ReceiveRequest) (*meridianv1.ReceiveResponse, error) {
	g, err := n.openGroup(request.GetStream(), request.GetGroup(), nil, true)
	if err != nil {
		return nil, err
	}
	var available []*job
	wakeup := time.AfterFunc(math.MaxInt64, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.notify()
	})
	defer wakeup.Stop()
	n.longPoll(ctx, request.GetWaitMs(), func() bool {
		n.addJobs(g)
		wakeup.Reset(g.queue.untilNextDue())
		available = g.queue.availableJobs(max(int(request.GetMaxEvents()), 1))
		return len(available) > 0
	})
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	response := &meridianv1.ReceiveResponse{Region: regionName}
	for _, job := range available {
		job.tries, job.lease = job.tries+1, fmt.Append(nil, n.nextID())
		response.Events = append(response.Events, &meridianv1.LeasedEvent{
			Lease: job.lease, Lane: g.stream.lane(job.partition), Hlc: job.hlc, Event: job.StoredEvent, Tries: job.tries,
			LeaseMs: cmp.Or(request.GetLeaseMs(), g.queue.settings.GetLeaseMs()),
		})
	}
	return response, nil
}

// addJobs adds the stream's new events that match the filter to a queue.
func (n *node) addJobs(g *group) {
	for _, event := range g.stream.eventsFrom(g.next) {
		g.next[event.partition] = event.GetOffset() + 1
		added := &job{event: event, deliverAt: deliveryTimeOf(event)}
		if isMatch, err := n.filters[g.filter].matches(g.stream, event); err != nil {
			n.deadLetter(g, added, err.Error())
		} else if isMatch {
			g.queue.jobs = append(g.queue.jobs, added)
		}
	}
}

// deliveryTimeOf returns the zero time unless the event has a valid delivery time.
func deliveryTimeOf(event *event) (at time.Time) {
	for _, header := range event.GetHeaders() {
		if header.GetKey() != deliverAtHeader {
			continue
		}
		at, _ = time.Parse(time.RFC3339, string(header.GetValue()))
		if milliseconds, err := strconv.ParseInt(string(header.GetValue()), 10, 64); err == nil {
			at = time.UnixMilli(milliseconds)
		}
	}
	return at
}

func (j *job) isDue() bool { return !j.deliverAt.After(time.Now()) }

// untilNextDue returns the time until the next delivery time of a job.
func (q *queue) untilNextDue() time.Duration {
	wait := time.Duration(math.MaxInt64)
	for _, job := range q.jobs {
		if !job.isDue() {
			wait = min(wait, time.Until(job.deliverAt))
		}
	}
	return wait
}

// availableJobs returns the oldest jobs that can be leased.
func (q *queue) availableJobs(limit int) []*job {
	var available []*job
	blockedKeys := map[string]bool{}
	for _, job := range q.jobs {
		isOrdered := q.settings.GetOrderedByKey() && job.GetKey() != nil
		if job.lease == nil && job.isDue() && len(available) < limit && !(isOrdered && blockedKeys[string(job.GetKey())]) {
			available = append(available, job)
		}
		if isOrdered {
			blockedKeys[string(job.GetKey())] = true
		}
	}
	return available
}

func (n *node) Settle(_ context.Context, request *meridianv1.SettleRequest) (*meridianv1.SettleResponse, error) {
	g, err := n.openGroup(request.GetStream(), request.GetGroup(), nil, true)
	if err != nil {
		return nil, err
	}
	response := &meridianv1.SettleResponse{}
	for _, settlement := range request.GetSettlements() {
		result := &meridianv1.SettledLease{}
		index := slices.IndexFunc(g.queue.jobs, func(job *job) bool { return job.lease != nil && bytes.Equal(job.lease, settlement.GetLease()) })
		if index < 0 {
			result.Error = &meridianv1.Error{Reason: meridian.ReasonLeaseLost, Code: uint32(codes.FailedPrecondition), Message: "the lease has ended"}
		} else if n.settle(g, g.queue.jobs[index], settlement) {
			g.queue.jobs = slices.Delete(g.queue.jobs, index, index+1)
		}
		response.Leases = append(response.Leases, result)
	}
	n.notify()
	return response, nil
}

// settle applies a worker's outcome, and reports whether the job has left the queue.
func (n *node) settle(g *group, job *job, settlement *meridianv1.Settlement) bool {
	switch outcome := settlement.GetOutcome().(type) {
	case *meridianv1.Settlement_Done:
		return true
	case *meridianv1.Settlement_Reject:
		n.deadLetter(g, job, outcome.Reject)
		return true
	case *meridianv1.Settlement_GiveBack:
		job.lease = nil
		if outcome.GiveBack.GetUntried() {
			job.tries--
		} else if job.tries >= g.queue.settings.GetMaxTries() {
			n.deadLetter(g, job, outcome.GiveBack.GetReason())
			return true
		}
	}
	return false
}

func (n *node) deadLetter(g *group, job *job, reason string) {
	letter := &meridianv1.StoredEvent{TimestampMs: job.GetTimestampMs(), Key: job.GetKey(), Value: job.GetValue()}
	for _, header := range job.GetHeaders() {
		if !strings.HasPrefix(header.GetKey(), deadLetterHeaderPrefix) {
			letter.Headers = append(letter.Headers, header)
		}
	}
	addHeader := func(name string, value any) {
		letter.Headers = append(letter.Headers, &meridianv1.Header{Key: deadLetterHeaderPrefix + name, Value: fmt.Append([]byte{}, value)})
	}
	addHeader("stream", g.stream.name)
	addHeader("lane", fmt.Sprintf("%d/%d/%d/0", g.stream.id, job.partition, wire.Region))
	addHeader("offset", job.GetOffset())
	addHeader("group", g.name)
	addHeader("tries", job.tries)
	addHeader("reason", reason)
	name := g.queue.settings.GetDeadLetters()
	if n.streams[name] == nil {
		// Only an invalid partition count can fail.
		_, _ = n.createStream(name, &meridianv1.StreamSettings{Partitions: 1})
	}
	n.store(n.streams[name], 0, letter)
	g.queue.dead = append(g.queue.dead, job.event)
}

func (n *node) Redrive(_ context.Context, request *meridianv1.RedriveRequest) (*meridianv1.RedriveResponse, error) {
	if _, err := n.group(request.GetStream(), request.GetGroup()); err != nil {
		return nil, err
	}
	g, err := n.openGroup(request.GetStream(), request.GetGroup(), nil, true)
	if err != nil {
		return nil, err
	}
	q := g.queue
	count := min(len(q.dead), cmp.Or(int(request.GetMaxEvents()), len(q.dead)))
	for _, event := range q.dead[:count] {
		q.jobs = append(q.jobs, &job{event: event})
	}
	q.dead = q.dead[count:]
	n.notify()
	return &meridianv1.RedriveResponse{Redriven: uint32(count)}, nil
}
