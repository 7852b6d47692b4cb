// Runs a publisher's sender goroutine, which sends batches and reconnects.

package meridian

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Number of consecutive retryable rejections after which the publisher switches to another node of the region.
const maxRetryableErrors = 8

// run is the sender goroutine. It sends batches, reconnecting as needed, until the publisher stops.
func (p *Publisher) run() {
	defer close(p.ended)
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.failed == nil && p.pending > 0 && !p.isClosing {
			slog.Error("the client was closed while its publisher had unacknowledged events", "stream", p.stream.GetStream(), "events", p.pending)
		}
		cause := ErrPublisherClosed
		if p.lastErr != nil {
			cause = fmt.Errorf("%w (last error: %w)", cause, p.lastErr)
		}
		p.failAll(time.Now(), cause)
	}()
	// The publisher stays in the region of the first node that responds.
	region := ""
	wait, lostSince := backoff{}, time.Time{}
	for p.waitForWork() {
		node, sentKey := p.client.nodes.pickInRegion(region), p.client.key.current()
		hasResponse, nodeRegion, err := false, "", error(nil)
		if nodeRegion, err = p.client.regionOf(p.ctx, node); err == nil {
			if region == "" {
				region = nodeRegion
			}
			if nodeRegion != region {
				continue
			}
			// A draining region still tells whether it has stored a batch.
			if p.mayBeRestricted {
				err = p.checkRegion(node, region, meridianv1.StreamRegion_STATE_ACTIVE, meridianv1.StreamRegion_STATE_DRAINING)
			}
			if err == nil {
				hasResponse, err = p.sendTo(node)
			}
		}
		p.mu.Lock()
		p.onDisconnected()
		p.mu.Unlock()
		if p.ctx.Err() != nil {
			return
		}
		last := errorOf(err, nil)
		if !last.excludesRegion() {
			last = p.client.handleError(node, last, sentKey)
		} else if other, found := p.failOver(region, last, true); found {
			region, wait, lostSince = other, backoff{}, time.Time{}
			continue
		}
		if trustErr := p.client.nodes.trustError(); trustErr != nil {
			last = trustErr
		}
		p.mu.Lock()
		p.lastErr = last
		if !last.isRetryable() || p.client.nodes.trustError() != nil {
			// Retrying cannot fix this error. Fail the pending events, but keep the publisher usable.
			p.failPending(time.Now(), last)
		}
		p.checkProgress(time.Now())
		isCutOff := p.isCutOffFromHome(time.Now())
		p.mu.Unlock()
		if hasResponse {
			wait, lostSince = backoff{}, time.Time{}
		} else if last.isAwaitingToken() {
			lostSince = time.Time{}
		} else if lostSince.IsZero() {
			lostSince = time.Now()
		}
		isSilentFor := func(timeout time.Duration) bool { return !lostSince.IsZero() && time.Since(lostSince) >= timeout }
		leavesEarly := p.failsOverEarly && last.isRetryable() && last.Reason != ReasonQuotaExceeded && isSilentFor(losslessFailoverTimeout)
		if isLost := isSilentFor(p.failoverTimeout); isLost || isCutOff || leavesEarly {
			if other, found := p.failOver(region, last, isLost); found {
				region, lostSince = other, time.Time{}
				continue
			}
		}
		if !hasResponse {
			sleep(p.ctx, max(wait.next(), last.RetryAfter))
		}
	}
}

// waitForWork waits until events are pending. It returns false if the publisher has stopped.
func (p *Publisher) waitForWork() bool {
	for {
		p.mu.Lock()
		hasWork := p.pending > 0
		p.mu.Unlock()
		if hasWork && p.ctx.Err() == nil {
			return true
		}
		select {
		case <-p.wakeup:
		case <-p.ctx.Done():
			return false
		}
	}
}

type publishStream = grpc.BidiStreamingClient[meridianv1.PublishBatchesRequest, meridianv1.PublishBatchesResponse]

// sendTo publishes through one node until the connection breaks. It returns true if the node sent any response.
func (p *Publisher) sendTo(node *node) (bool, error) {
	// Use a dedicated connection, so that unary calls do not wait behind batches.
	connection, err := p.client.newConnection(node.endpoint, windowBytes)
	if err != nil {
		return false, err
	}
	defer connection.Close()
	ctx, abort := context.WithCancelCause(p.ctx)
	defer abort(nil)
	p.mu.Lock()
	p.lastResponseAt, p.retryableErrors = time.Now(), 0
	p.mu.Unlock()
	watchdog := p.client.startWatchdog(ctx, connection, p.lastActivity, abort)
	defer watchdog.Stop()
	stream, err := meridianv1.NewEventServiceClient(connection).PublishBatches(ctx)
	if err != nil {
		if errors.Is(context.Cause(ctx), errUnresponsive) {
			err = errUnresponsive
		}
		return false, err
	}
	var hasResponse atomic.Bool
	recordResponse := func() {
		if !hasResponse.Swap(true) {
			p.client.recordSuccess(node)
		}
	}
	// The stream also stays open during PublishOnce calls, and interrupts them when the node ends it.
	call := func(request *meridianv1.PublishOnceRequest) error {
		if err := p.publishOnce(ctx, connection, request); err != nil {
			return err
		}
		recordResponse()
		return nil
	}
	recvErr := make(chan error, 1)
	go func() {
		defer abort(nil)
		for {
			response, err := stream.Recv()
			if err != nil {
				if err == io.EOF {
					err = &Error{Reason: ReasonUnreachable, Message: "the node closed the connection", Code: codes.Unavailable}
				}
				recvErr <- errorOf(err, stream.Trailer())
				return
			}
			recordResponse()
			p.mu.Lock()
			p.onResponse(time.Now(), response)
			p.mu.Unlock()
			p.wakeSender()
		}
	}()
	err = p.send(ctx, stream, call)
	cause := context.Cause(ctx)
	abort(nil)
	if err == nil {
		err = <-recvErr
	} else {
		// Wait for the receiving goroutine to exit before reading hasResponse.
		<-recvErr
	}
	if errors.Is(cause, errUnresponsive) {
		err = errUnresponsive
	}
	return hasResponse.Load(), err
}

// lastActivity returns the time of the node's last response, or the current time if no request is in flight.
func (p *Publisher) lastActivity() time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.attempts) == 0 && !p.isCalling {
		return time.Now()
	}
	return p.lastResponseAt
}

// send sends batches and makes PublishOnce calls as they become ready. It returns nil once the stream has ended.
func (p *Publisher) send(ctx context.Context, stream publishStream, call func(*meridianv1.PublishOnceRequest) error) error {
	var scratch bytes.Buffer
	for {
		if ctx.Err() != nil {
			return nil
		}
		now := time.Now()
		p.mu.Lock()
		if p.checkProgress(now) {
			p.mu.Unlock()
			// Reconnect, even if the node still answers other calls.
			return errUnresponsive
		}
		if err := p.takeExclusion(); err != nil {
			p.mu.Unlock()
			return err
		}
		p.releaseBacklog(now)
		if p.needsSession() {
			p.mu.Unlock()
			if err := p.fetchSession(ctx); err != nil && ctx.Err() == nil {
				return err
			}
			continue
		}
		if p.retryableErrors >= maxRetryableErrors && len(p.attempts) == 0 || p.isCutOffFromHome(now) {
			last := asRetryable(p.lastErr)
			p.mu.Unlock()
			return last
		}
		if request := p.nextCall(now); request != nil {
			p.mu.Unlock()
			if err := call(request); err != nil && ctx.Err() == nil {
				return err
			}
			continue
		}
		request, batch, producer := p.nextRequest(now)
		nextWakeup := p.nextWakeup(now)
		p.mu.Unlock()
		if request == nil {
			timer := time.NewTimer(time.Until(nextWakeup))
			select {
			case <-p.wakeup:
			case <-timer.C:
			case <-ctx.Done():
			}
			timer.Stop()
			continue
		}
		if request.Batch == nil {
			encoded, err := batch.batch(p.options.Codec, producer, &scratch)
			if err != nil {
				return err
			}
			request.Batch = encoded
			p.mu.Lock()
			batch.encoded, batch.data = encoded, nil
			p.mu.Unlock()
		}
		if batch.hasDeliveryTimes {
			request.Batch, request.BatchWithDeliveryTimes = nil, request.Batch
		}
		// If Send fails, Recv returns the error.
		if stream.Send(request) != nil {
			return nil
		}
	}
}

// asRetryable returns a retryable copy of an error, so that another node is tried. A sequence error from one node may not be final.
func asRetryable(last error) *Error {
	cause := *errorOf(last, nil)
	cause.Code = codes.Unavailable
	return &cause
}

func (p *Publisher) fetchSession(ctx context.Context) error {
	response, err := meridianv1.NewEventServiceClient(p.client).InitProducer(ctx, &meridianv1.InitProducerRequest{Tenant: p.stream.GetTenant()})
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	generation := 1
	if p.current != nil {
		generation = p.current.generation + 1
	}
	p.current = &session{id: response.GetId(), epoch: int16(response.GetEpoch()), generation: generation}
	return nil
}
