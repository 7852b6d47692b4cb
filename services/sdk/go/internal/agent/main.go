// The conformance agent of the Go client. services/sdk/conformance/README.md specifies its commands and reports.
package main

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	meridian "meridian.internal/meridian.git/services/sdk/go"
)

type command struct {
	Op, ID, Stream, Compression, From, Group, Outcome string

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
	UntilCaughtUp   bool  `json:"until_caught_up"`
	SessionMs       int64 `json:"session_ms"`
	Global          bool
	Concurrency     int
}

type fields = map[string]any

// actor is a publisher, consumer, group member or worker.
type actor struct {
	command
	client *meridian.Client
	// The `close` command cancels ctx.
	ctx    context.Context
	cancel context.CancelFunc
	// The `send` and `close` commands of a publisher.
	inbox      chan command
	deliveries atomic.Int64
	// Maps the number of each unfinished delivery to a channel for its outcome.
	waiting sync.Map
}

var (
	roles = map[string]func(*actor) error{
		"publisher": (*actor).publish, "consumer": (*actor).consume, "group": (*actor).join, "worker": (*actor).work,
	}
	codecs = map[string]meridian.Codec{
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
		case "send":
			a.inbox <- next
		case "finish":
			if handler, ok := a.waiting.LoadAndDelete(next.N); ok {
				handler.(chan string) <- next.Outcome
			}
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
	if a.client, err = meridian.Connect(context.Background(), settings); err != nil {
		return err
	}
	defer a.client.Close()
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
	for next := <-a.inbox; next.Op == "send"; next = <-a.inbox {
		event := meridian.Event{Key: fromHex(next.Key), Value: fromHex(next.Value), Partition: next.Partition}
		for _, pair := range next.Headers {
			event.Headers = append(event.Headers, meridian.Header{Key: *pair[0], Value: fromHex(pair[1])})
		}
		if next.TimeMs != nil {
			event.Time = time.UnixMilli(*next.TimeMs)
		}
		delivery, err := publisher.Send(ctx, event)
		outcomes.Go(func() {
			var ack meridian.Ack
			if err == nil {
				ack, err = delivery.Wait(ctx)
			}
			op, result := "ack", positionFields(ack.Lane, ack.Offset)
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
	options := meridian.ConsumerOptions{From: meridian.FromCursor(a.Cursor), UntilCaughtUp: a.UntilCaughtUp}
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
	options := meridian.GroupOptions{SessionTimeout: time.Duration(a.SessionMs) * time.Millisecond}
	if a.Global {
		options.Scope = meridian.GroupScopeGlobal
	}
	member, err := a.client.NewGroupConsumer(a.Stream, a.Group, options)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, member.Close(a.ctx)) }()
	for event, err := range member.Events(a.ctx) {
		if err == nil {
			a.handle(eventFields(event.ConsumedEvent, "may_be_repeated", event.MayBeRepeated))
		} else if err = a.fatal(err); err != nil {
			return err
		}
	}
	return nil
}

func (a *actor) work() error {
	worker, err := a.client.NewQueueWorker(a.Stream, a.Group, meridian.WorkerOptions{Concurrency: a.Concurrency})
	if err != nil {
		return err
	}
	return worker.Run(a.ctx, func(_ context.Context, job *meridian.Job) error {
		switch a.handle(eventFields(job.ConsumedEvent, "tries", job.Tries)) {
		case "ok":
			return nil
		case "reject":
			return meridian.Reject(errors.New("rejected by the driver"))
		default:
			return errors.New("failed by the driver")
		}
	})
}

// fatal returns a read error, unless it is a gap, which it reports, or the result of `close`.
func (a *actor) fatal(err error) error {
	if _, isGap := errors.AsType[*meridian.Gap](err); isGap {
		a.report("gap", fields{})
	} else if !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// handle reports a delivery, and returns the outcome of its `finish` command.
func (a *actor) handle(event fields) string {
	n, outcome := a.deliveries.Add(1), make(chan string, 1)
	a.waiting.Store(n, outcome)
	event["n"] = n
	a.report("event", event)
	return <-outcome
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
	return fields{"reason": meridian.ReasonOf(err), "message": err.Error()}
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
