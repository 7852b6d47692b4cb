package meridian

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	regionPatience = 10 * time.Second
	// After so many refusals in a row that waiting may heal, another node of the region is asked to pass batches on.
	enoughRefusals = 8
)

// run sends what there is, over one connection after the other, until the publisher ends.
func (p *Publisher) run() {
	defer close(p.ended)
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.failed == nil && p.open > 0 && !p.isClosing {
			slog.Error("the client was closed while its publisher had unacknowledged events", "stream", p.stream.GetStream(), "events", p.open)
		}
		why := ErrPublisherClosed
		if p.trouble != nil {
			why = fmt.Errorf("%w (last error: %w)", why, p.trouble)
		}
		p.failAll(time.Now(), why)
	}()
	// That of the first node that answers.
	region := ""
	wait, lostSince := backoff{}, time.Time{}
	for p.untilWork() {
		node, shown := p.client.nodes.useIn(region), p.client.key.shown()
		hasAnswered, where, err := false, "", error(nil)
		if where, err = p.client.regionOf(p.ctx, node); err == nil {
			if region == "" {
				region = where
			}
			if where != region {
				continue
			}
			hasAnswered, err = p.sendTo(node)
		}
		p.mu.Lock()
		p.onDisconnected()
		p.mu.Unlock()
		if p.ctx.Err() != nil {
			return
		}
		last := p.client.judge(node, errorOf(err, nil), shown)
		if barred := p.client.nodes.shutOut(); barred != nil {
			last = barred
		}
		p.mu.Lock()
		p.trouble = last
		if !last.isPassing() || p.client.nodes.shutOut() != nil {
			// Somebody has to do something about it; then it goes on.
			p.failOpen(time.Now(), last)
		}
		p.onTime(time.Now())
		p.mu.Unlock()
		if hasAnswered {
			wait, lostSince = backoff{}, time.Time{}
		} else if lostSince.IsZero() {
			lostSince = time.Now()
		}
		if !lostSince.IsZero() && time.Since(lostSince) >= p.patience {
			if other, found := p.otherRegion(region); found {
				region, lostSince = other, time.Time{}
				p.mu.Lock()
				p.turnTo(&turn{partitions: p.chosenOf, why: last, repeats: p.options.RepeatElsewhere})
				p.regroup(time.Now())
				p.mu.Unlock()
				continue
			}
		}
		if !hasAnswered {
			sleep(p.ctx, max(wait.next(), last.RetryAfter))
		}
	}
}

// otherRegion finds one of which a node answers.
func (p *Publisher) otherRegion(lost string) (string, bool) {
	for _, node := range p.client.nodes.beyond(lost) {
		if _, err := p.client.ask(p.ctx, node); err != nil {
			continue
		}
		if region, _ := p.client.nodes.regionOf(node); region != lost {
			return region, true
		}
	}
	return "", false
}

// untilWork waits for something to send. False: the publisher has ended.
func (p *Publisher) untilWork() bool {
	for {
		p.mu.Lock()
		hasWork := p.open > 0
		p.mu.Unlock()
		if hasWork && p.ctx.Err() == nil {
			return true
		}
		select {
		case <-p.news:
		case <-p.ctx.Done():
			return false
		}
	}
}

type batches = grpc.BidiStreamingClient[meridianv1.PublishBatchesRequest, meridianv1.PublishBatchesResponse]

// sendTo sends and takes answers until the connection breaks. True: it was of use.
func (p *Publisher) sendTo(node *node) (bool, error) {
	// A connection of its own: single calls do not wait behind its batches.
	connection, err := p.client.dialled(node.place, window)
	if err != nil {
		return false, err
	}
	defer connection.Close()
	ctx, giveUp := context.WithCancelCause(p.ctx)
	defer giveUp(nil)
	p.mu.Lock()
	p.answered, p.unhelped = time.Now(), 0
	p.mu.Unlock()
	watch := p.client.watch(ctx, connection, p.heard, giveUp)
	defer watch.Stop()
	stream, err := meridianv1.NewEventServiceClient(connection).PublishBatches(ctx)
	if err != nil {
		if errors.Is(context.Cause(ctx), errSilent) {
			err = errSilent
		}
		return false, err
	}
	hasAnswered, broke := false, make(chan error, 1)
	go func() {
		for {
			answer, err := stream.Recv()
			if err != nil {
				if err == io.EOF {
					err = &Error{Reason: ReasonUnreachable, Message: "the node closed the connection", Code: codes.Unavailable}
				}
				broke <- errorOf(err, stream.Trailer())
				return
			}
			if !hasAnswered {
				hasAnswered = true
				p.client.worked(node)
			}
			p.mu.Lock()
			p.onAnswer(time.Now(), answer)
			p.mu.Unlock()
			p.tell()
		}
	}()
	err = p.send(ctx, stream, broke)
	cause := context.Cause(ctx)
	giveUp(nil)
	if err == nil {
		err = <-broke
	} else {
		// Whoever receives has ended before others look at what it counted.
		<-broke
	}
	if errors.Is(cause, errSilent) {
		err = errSilent
	}
	return hasAnswered, err
}

// heard is when the node last answered, or now where nothing is expected of it.
func (p *Publisher) heard() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.attempts) == 0 {
		return time.Now()
	}
	return p.answered
}

// send sends batches as they are ready. It ends without an error where whoever receives has one, which is left in `broke`.
func (p *Publisher) send(ctx context.Context, stream batches, broke chan error) error {
	var room bytes.Buffer
	for {
		if len(broke) > 0 || ctx.Err() != nil {
			return nil
		}
		now := time.Now()
		p.mu.Lock()
		if p.onTime(now) {
			p.mu.Unlock()
			// Whatever else it answers.
			return errSilent
		}
		if p.wantsSession() {
			p.mu.Unlock()
			if err := p.fetchSession(ctx); err != nil {
				return err
			}
			continue
		}
		if p.unhelped >= enoughRefusals && len(p.attempts) == 0 {
			last := unhelpful(p.trouble)
			p.mu.Unlock()
			return last
		}
		request, batch, producer := p.nextRequest(now)
		wakesAt := p.wakesAt(now)
		p.mu.Unlock()
		if request == nil {
			timer := time.NewTimer(time.Until(wakesAt))
			select {
			case <-p.news:
			case <-timer.C:
			case <-ctx.Done():
			case err := <-broke:
				broke <- err
			}
			timer.Stop()
			continue
		}
		if request.Batch == nil {
			encoded, err := batch.batch(p.options.Codec, producer, &room)
			if err != nil {
				return err
			}
			request.Batch = encoded
			p.mu.Lock()
			batch.encoded, batch.gathered = encoded, nil
			p.mu.Unlock()
		}
		// An error of Send is told by Recv.
		if stream.Send(request) != nil {
			return nil
		}
	}
}

// unhelpful is why another node is asked. What this one refused in doubt need not be final, however it sounds.
func unhelpful(last error) *Error {
	why := *errorOf(last, nil)
	why.Code = codes.Unavailable
	return &why
}

func (p *Publisher) fetchSession(ctx context.Context) error {
	answer, err := meridianv1.NewEventServiceClient(p.client).InitProducer(ctx, &meridianv1.InitProducerRequest{Tenant: p.stream.GetTenant()})
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	generation := 1
	if p.current != nil {
		generation = p.current.generation + 1
	}
	p.current = &session{id: answer.GetId(), epoch: int16(answer.GetEpoch()), generation: generation}
	return nil
}
