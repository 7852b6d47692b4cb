// The conformance agent of the Go client. services/sdk/conformance/README.md specifies its commands and reports.
package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type command struct {
	Op, ID, Stream, Compression, From, Group, Outcome, Client, Call string

	Endpoints       [][]string
	CAFile          string `json:"ca_file"`
	APIKeyFile      string `json:"api_key_file"`
	RepeatElsewhere bool   `json:"repeat_elsewhere"`
	Regions         uint32
	N               int64
	Key, Value      *string
	Headers         [][2]*string
	Partition       *uint32
	TimeMs          *int64 `json:"time_ms"`
	Cursor          meridian.Cursor
	UntilCaughtUp   bool         `json:"until_caught_up"`
	SessionMs       milliseconds `json:"session_ms"`
	Global          bool
	Concurrency     int
	OnGap           string       `json:"on_gap"`
	ManualCommit    bool         `json:"manual_commit"`
	PollMs          milliseconds `json:"poll_ms"`
	MaxHandlingMs   milliseconds `json:"max_handling_ms"`
	OutageMs        milliseconds `json:"outage_ms"`
	TimeoutMs       milliseconds `json:"timeout_ms"`
	Ms              milliseconds
	WhenOverdue     string `json:"when_overdue"`
	Partitions      uint32
	RetentionMs     *uint64 `json:"retention_ms"`
	MaxTries        uint32  `json:"max_tries"`
	IdempotencyKey  string  `json:"idempotency_key"`
	DeliverAtMs     *int64  `json:"deliver_at_ms"`
	Filter          string
}

type milliseconds int64

func (m milliseconds) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type fields = map[string]any

// actor is a publisher, consumer, group member, worker or administration call.
type actor struct {
	command
	client *meridian.Client
	// The `close` command cancels ctx.
	ctx    context.Context
	cancel context.CancelFunc
	// The `send`, `flush` and `close` commands of a publisher.
	inbox      chan command
	deliveries atomic.Int64
	// Maps the number of each unfinished delivery to its *delivery.
	waiting sync.Map
	member  atomic.Pointer[meridian.GroupConsumer]
}

// delivery is an event that waits for its `finish` command.
type delivery struct {
	outcome chan string
	// Nil in a group.
	job *meridian.Job
}

var (
	roles = map[string]func(*actor) error{
		"publisher": (*actor).publish, "consumer": (*actor).consume, "group": (*actor).join, "worker": (*actor).work,
		"admin": (*actor).administer,
	}
	gapPolicies = map[string]meridian.GapPolicy{"skip": meridian.GapSkip, "report": meridian.GapReport, "stop": meridian.GapStop}
	// Maps each name of a shared client to a function that returns the client.
	sharedClients sync.Map
	codecs        = map[string]meridian.Codec{
		"none": meridian.Uncompressed, "gzip": meridian.Gzip, "snappy": meridian.Snappy, "lz4": meridian.LZ4, "zstd": meridian.Zstd,
	}
	output = log.New(os.Stdout, "", 0)
)

func main() {
	actors := map[string]*actor{}
	for input := json.NewDecoder(os.Stdin); ; {
		var next command
		if err := input.Decode(&next); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		switch a := actors[next.ID]; next.Op {
		case "send", "flush":
			a.inbox <- next
		case "finish":
			if waiting, ok := a.waiting.LoadAndDelete(next.N); ok {
				waiting.(*delivery).outcome <- next.Outcome
			}
		case "extend":
			if waiting, ok := a.waiting.Load(next.N); ok {
				waiting.(*delivery).job.Extend(next.Ms.duration())
			}
		case "resume":
			a.member.Load().Resume()
		case "close":
			a.cancel()
			a.inbox <- next
		default:
			a = &actor{command: next, inbox: make(chan command, 1024)}
			a.ctx, a.cancel = context.WithCancel(context.Background())
			actors[next.ID] = a
			go func() { a.report("closed", errorFields(a.run())) }()
		}
	}
}

func (a *actor) run() (err error) {
	settings := meridian.Settings{Endpoints: slices.Concat(a.Endpoints...), CAFile: a.CAFile, APIKeyFile: a.APIKeyFile}
	var options []meridian.Option
	if a.Op == "admin" {
		// The call's timeout then includes connecting.
		options = append(options, meridian.Lazily())
	}
	connect := func() (*meridian.Client, error) { return meridian.Connect(context.Background(), settings, options...) }
	if a.Client != "" {
		shared, _ := sharedClients.LoadOrStore(a.Client, sync.OnceValues(connect))
		connect = shared.(func() (*meridian.Client, error))
	}
	if a.client, err = connect(); err != nil {
		return err
	}
	if a.Client == "" {
		defer a.client.Close()
	}
	return roles[a.Op](a)
}

func (a *actor) publish() error {
	ctx := context.Background()
	options := meridian.PublisherOptions{Codec: codecs[a.Compression], RepeatElsewhere: a.RepeatElsewhere, Regions: a.Regions}
	publisher, err := a.client.NewPublisher(ctx, a.Stream, options)
	if err != nil {
		return err
	}
	a.report("ready", fields{})
	var outcomes sync.WaitGroup
	defer outcomes.Wait()
	for next := <-a.inbox; next.Op != "close"; next = <-a.inbox {
		if next.Op == "flush" {
			outcomes.Go(func() { a.report("flushed", errorFields(publisher.Flush(ctx))) })
			continue
		}
		event := meridian.Event{Key: fromHex(next.Key), Value: fromHex(next.Value), Partition: next.Partition, IdempotencyKey: next.IdempotencyKey}
		for _, pair := range next.Headers {
			event.Headers = append(event.Headers, meridian.Header{Key: *pair[0], Value: fromHex(pair[1])})
		}
		if next.TimeMs != nil {
			event.Time = time.UnixMilli(*next.TimeMs)
		}
		if next.DeliverAtMs != nil {
			event.DeliverAt = time.UnixMilli(*next.DeliverAtMs)
		}
		delivery, err := publisher.Send(ctx, event)
		outcomes.Go(func() {
			var ack meridian.Ack
			if err == nil {
				ack, err = delivery.Wait(ctx)
			}
			op, result := "ack", positionFields(ack.Lane, ack.Offset)
			result["duplicate"] = ack.Duplicate
			if err != nil {
				failure, ok := errors.AsType[*meridian.PublishError](err)
				op, result = "nack", errorFields(err)
				result["may_be_stored"] = ok && failure.MayBeStored
			}
			result["n"] = next.N
			a.report(op, result)
		})
	}
	return publisher.Close(ctx)
}

func (a *actor) consume() error {
	options := meridian.ConsumerOptions{From: meridian.FromCursor(a.Cursor), UntilCaughtUp: a.UntilCaughtUp, Filter: a.Filter}
	options.OnGap, options.Timeout = gapPolicies[a.OnGap], a.OutageMs.duration()
	switch a.From {
	case "end":
		options.From = meridian.FromEnd()
	case "time":
		options.From = meridian.FromTime(time.UnixMilli(*a.TimeMs))
	}
	consumer, err := a.client.NewConsumer(a.Stream, options)
	if err != nil {
		return err
	}
	consumer.OnFilterFailure(a.reportFilterFailure)
	for event, err := range consumer.Events(a.ctx) {
		if err == nil {
			a.report("event", eventFields(event, "cursor", consumer.Cursor()))
		} else if err = a.fatal(err); err != nil {
			return err
		}
	}
	return nil
}

func (a *actor) join() (err error) {
	options := meridian.GroupOptions{SessionTimeout: a.SessionMs.duration(), ManualCommit: a.ManualCommit, OnGap: gapPolicies[a.OnGap]}
	options.Filter = a.Filter
	if a.Global {
		options.Scope = meridian.GroupScopeGlobal
	}
	member, err := a.client.NewGroupConsumer(a.Stream, a.Group, options)
	if err != nil {
		return err
	}
	member.OnFilterFailure(a.reportFilterFailure)
	a.member.Store(member)
	defer func() { err = errors.Join(err, member.Close(a.ctx)) }()
	for {
		if err := a.read(member); err != errIdle {
			return err
		}
		a.report("idle", fields{})
	}
}

var errIdle = errors.New("no event arrived within poll_ms")

// read runs a member's loop until it ends, or until the wait for one event exceeds poll_ms.
func (a *actor) read(member *meridian.GroupConsumer) error {
	ctx, cancel := context.WithCancelCause(a.ctx)
	defer cancel(nil)
	timeout := cmp.Or(a.PollMs.duration(), math.MaxInt64)
	timer := time.AfterFunc(timeout, func() { cancel(errIdle) })
	defer timer.Stop()
	for event, err := range member.Events(ctx) {
		timer.Stop()
		if errors.Is(err, context.Canceled) && context.Cause(ctx) == errIdle {
			return errIdle
		}
		if err != nil {
			err = a.fatal(err)
		} else {
			switch <-a.deliver(eventFields(event.ConsumedEvent, "may_be_repeated", event.MayBeRepeated), nil) {
			case "fail":
				return nil
			case "commit":
				err = member.CommitEvent(context.Background(), event)
			case "pause":
				member.Pause()
			}
		}
		if err != nil {
			return err
		}
		timer.Reset(timeout)
	}
	return nil
}

func (a *actor) work() error {
	options := meridian.WorkerOptions{Concurrency: a.Concurrency, MaxHandling: a.MaxHandlingMs.duration(), Timeout: a.OutageMs.duration()}
	worker, err := a.client.NewQueueWorker(a.Stream, a.Group, options)
	if err != nil {
		return err
	}
	return worker.Run(a.ctx, func(ctx context.Context, job *meridian.Job) error {
		var cancelled <-chan struct{}
		if a.WhenOverdue == "return" {
			cancelled = ctx.Done()
		}
		outcome := "ok"
		select {
		case outcome = <-a.deliver(eventFields(job.ConsumedEvent, "tries", job.Tries), job):
		case <-cancelled:
		}
		switch outcome {
		case "ok":
			return nil
		case "reject":
			return meridian.Reject(errors.New("rejected by the driver"))
		default:
			return errors.New("failed by the driver")
		}
	})
}

func (a *actor) administer() (err error) {
	ctx := a.ctx
	if a.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, a.TimeoutMs.duration())
		defer cancel()
	}
	result := fields{}
	switch a.Call {
	case "ensure_stream":
		var stream *meridianv1.Stream
		stream, err = a.client.EnsureStream(ctx, a.Stream, &meridianv1.StreamSettings{Partitions: a.Partitions, RetentionMs: a.RetentionMs})
		result["partitions"] = stream.GetSettings().GetPartitions()
	case "put_queue":
		_, err = a.client.PutQueue(ctx, a.Stream, a.Group, &meridianv1.QueueSettings{MaxTries: a.MaxTries}, meridian.WithQueueFilter(a.Filter))
	case "redrive":
		var response *meridianv1.RedriveResponse
		response, err = a.client.Redrive(ctx, a.Stream, a.Group, 0)
		result["count"] = response.GetRedriven()
	case "group_lag":
		var lag *meridianv1.GroupLag
		lag, err = a.client.GroupLag(ctx, a.Stream, a.Group)
		result["lag"] = lag.GetEvents()
	case "reset_group":
		_, err = a.client.ResetGroup(ctx, a.Stream, a.Group, meridian.FromStart())
	default:
		err = fmt.Errorf("unknown call %q", a.Call)
	}
	if err == nil {
		a.report("result", result)
	}
	return err
}

// fatal returns a read error, unless it is the result of `close`. Without on_gap, it reports a gap instead of returning it.
func (a *actor) fatal(err error) error {
	if _, isGap := errors.AsType[*meridian.Gap](err); isGap && a.OnGap == "" {
		a.report("gap", fields{})
	} else if !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// deliver reports an event, and returns a channel for the outcome of its `finish` command.
func (a *actor) deliver(event fields, job *meridian.Job) <-chan string {
	n, waiting := a.deliveries.Add(1), &delivery{outcome: make(chan string, 1), job: job}
	a.waiting.Store(n, waiting)
	event["n"] = n
	a.report("event", event)
	return waiting.outcome
}

func (a *actor) reportFilterFailure(failure meridian.FilterFailure) {
	var offsets []string
	for _, offset := range failure.Offsets {
		offsets = append(offsets, strconv.FormatUint(offset, 10))
	}
	lane := failure.Lane
	a.report("filter_failure", fields{"region": lane.Origin.Region, "partition": lane.Partition, "offsets": offsets, "message": failure.Reason})
}

func (a *actor) report(op string, report fields) {
	report["op"], report["id"] = op, a.ID
	line, err := json.Marshal(report)
	if err != nil {
		log.Fatal(err)
	}
	output.Printf("%s", line)
}

func positionFields(lane meridian.Lane, offset uint64) fields {
	return fields{"region": lane.Origin.Region, "partition": lane.Partition, "offset": strconv.FormatUint(offset, 10)}
}

func eventFields(event meridian.ConsumedEvent, extraName string, extra any) fields {
	headers := [][2]any{}
	for _, header := range event.Headers {
		headers = append(headers, [2]any{header.Key, toHex(header.Value)})
	}
	result := positionFields(event.Lane, event.Offset)
	result["key"], result["value"], result["headers"] = toHex(event.Key), toHex(event.Value), headers
	result["time_ms"], result[extraName] = event.Time.UnixMilli(), extra
	return result
}

func errorFields(err error) fields {
	if err == nil {
		return fields{}
	}
	reason := meridian.ReasonOf(err)
	if _, isGap := errors.AsType[*meridian.Gap](err); isGap {
		reason = "GAP"
	}
	return fields{"reason": reason, "message": err.Error()}
}

func toHex(bytes []byte) any {
	if bytes == nil {
		return nil
	}
	return hex.EncodeToString(bytes)
}

func fromHex(digits *string) []byte {
	if digits == nil {
		return nil
	}
	bytes, err := hex.AppendDecode([]byte{}, []byte(*digits))
	if err != nil {
		log.Fatal(err)
	}
	return bytes
}
