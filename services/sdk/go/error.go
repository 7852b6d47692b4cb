// Defines the client's error type, and converts and classifies gRPC errors.

package meridian

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Reasons for errors that the client detects itself. All other reasons come from a node.
const (
	// No node was reachable, or none could serve the request before the timeout.
	ReasonUnreachable = "UNREACHABLE"
	// Client and node use different protocols, or one rejects the other's certificate.
	ReasonUntrusted = "UNTRUSTED"
	// The response is not from Meridian, or is from an incompatible version.
	ReasonForeign = "FOREIGN"
	// A setting, name or file is invalid.
	ReasonBadSettings = "BAD_SETTINGS"
)

const (
	// Domain of every google.rpc.ErrorInfo that Meridian returns.
	errorDomain = "meridian"
	// Key of the request ID in gRPC metadata, and in Error.Details.
	requestIDKey    = "x-request-id"
	requestIDDetail = "request_id"
)

// Error is an error returned by a node or detected by the client. Use [errors.As] to get it. It is also a gRPC status.
type Error struct {
	// Reason is a stable identifier, such as ReasonStreamNotFound. docs/reference/errors.md lists the reasons that nodes return.
	Reason string
	// Message describes the problem.
	Message string
	// Advice describes how to fix the problem.
	Advice string
	// Details holds metadata such as a limit, name or offset, and the request_id that identifies the request in the audit stream.
	Details map[string]string
	// RetryAfter is how long to wait before retrying, if the node specified a delay.
	RetryAfter time.Duration
	Code       codes.Code

	cause error
	// True if the peer accepted the connection, and then closed it or failed the call, as a proxy does when it reloads.
	isInterruption bool
}

func (e *Error) Error() string { return e.Reason + ": " + e.Message }

// Unwrap returns the underlying error, such as the context's error if that ended the call.
func (e *Error) Unwrap() error { return e.cause }

// GRPCStatus returns the error as a gRPC status, including the node's error details.
func (e *Error) GRPCStatus() *status.Status {
	plain := status.New(e.Code, e.Message)
	full, err := plain.WithDetails(&errdetails.ErrorInfo{Reason: e.Reason, Domain: errorDomain, Metadata: e.Details})
	if err != nil {
		return plain
	}
	if e.RetryAfter > 0 {
		if more, err := full.WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(e.RetryAfter)}); err == nil {
			return more
		}
	}
	return full
}

// ReasonOf returns the reason of the [*Error] in err's chain, or "" if there is none.
func ReasonOf(err error) string {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Reason
	}
	return ""
}

func settingsError(format string, values ...any) *Error {
	return &Error{Reason: ReasonBadSettings, Message: fmt.Sprintf(format, values...), Code: codes.InvalidArgument}
}

// unsupportedError reports that a node lacks a feature of release 0.4.0.
func unsupportedError(feature, evidence string) *Error {
	return &Error{
		Reason:  ReasonVersionUnsupported,
		Message: fmt.Sprintf("the node does not support %s, which need release 0.4.0 or later (%s)", feature, evidence),
		Advice:  "Upgrade all nodes, and then run `meridian upgrade finalize`.",
		Code:    codes.FailedPrecondition,
	}
}

// explainUnimplemented replaces the error of a call that nodes before 0.4.0 do not have.
func explainUnimplemented(err *Error, feature string) *Error {
	if err.Code != codes.Unimplemented {
		return err
	}
	return unsupportedError(feature, err.Message)
}

// errorOf converts a gRPC error and its trailer to an *Error.
func errorOf(err error, trailer metadata.MD) *Error {
	if known, ok := errors.AsType[*Error](err); ok {
		return known
	}
	grpcStatus := status.Convert(err)
	e := &Error{Message: grpcStatus.Message(), Code: grpcStatus.Code()}
	for _, detail := range grpcStatus.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.GetDomain() == errorDomain {
				e.Reason, e.Details = detail.GetReason(), maps.Clone(detail.GetMetadata())
			}
		case *errdetails.RetryInfo:
			e.RetryAfter = detail.GetRetryDelay().AsDuration()
		}
	}
	if ids := trailer.Get(requestIDKey); len(ids) > 0 && e.Reason != "" {
		if e.Details == nil {
			e.Details = map[string]string{}
		}
		e.Details[requestIDDetail] = ids[0]
	}
	e.Advice = advice[e.Reason]
	if e.Reason == "" {
		e.classifyLocal()
	}
	return e
}

// errorOfMessage converts an error embedded in a streaming response.
func errorOfMessage(message *meridianv1.Error) *Error {
	return &Error{
		Reason:     message.GetReason(),
		Message:    message.GetMessage(),
		Advice:     advice[message.GetReason()],
		Details:    message.GetMetadata(),
		RetryAfter: time.Duration(message.GetRetryAfterMs()) * time.Millisecond,
		Code:       codes.Code(message.GetCode()),
	}
}

// unreachableTexts identify gRPC's errors for a connection that was refused or timed out, and for a name that was not resolved.
var unreachableTexts = []string{"while dialing", "name resolver", "zero addresses", "timeout", "deadline exceeded", "use of closed network connection"}

// classifyLocal sets the reason and advice of an error that did not come from a node. It matches on the message, because gRPC keeps only
// the text of connection errors.
func (e *Error) classifyLocal() {
	contains := func(text string) bool { return strings.Contains(e.Message, text) }
	switch {
	case e.Code == codes.Unimplemented:
		e.Reason, e.Advice = ReasonForeign, "Check that the endpoint is a Meridian client listener. A node that is older than this client may not support this call."
	case contains("looked like an HTTP/1.1"), contains("looks like an HTTP/1.1"):
		e.Reason, e.Advice = ReasonUntrusted, "This port does not serve gRPC. Use the node's client listener (port 7401 by default)."
	case contains("first record does not look like a TLS handshake"):
		e.Reason, e.Advice = ReasonUntrusted, "This port does not use TLS. Use http:// in the endpoint."
	case contains("unknown authority"):
		e.Reason, e.Advice = ReasonUntrusted, "If the cluster uses a private CA, set Settings.CAFile or MERIDIAN_TLS_CA to the CA certificate."
	case contains("x509: "), contains("tls: "):
		e.Reason, e.Advice = ReasonUntrusted, "Fix the certificate named in the error, or connect with a hostname that the node's certificate lists."
	case e.isRetryable():
		e.Reason, e.Advice = ReasonUnreachable, "Check that a node is running at that address and is ready."
		e.isInterruption = e.Code != codes.DeadlineExceeded && !slices.ContainsFunc(unreachableTexts, contains)
	default:
		e.Reason, e.Advice = ReasonForeign, "Check that the endpoint is a Meridian client listener, and check any proxy or load balancer in front of it."
	}
}

// isRetryable reports whether the same request may succeed later, or on another node.
func (e *Error) isRetryable() bool {
	if e == errClosed {
		return false
	}
	switch e.Code {
	case codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded:
		return true
	case codes.Unknown, codes.Internal, codes.Canceled:
		// gRPC reports a broken connection with any of these codes, depending on when it breaks.
		return e.isLocal() && e.Reason != ReasonForeign
	default:
		return false
	}
}

// isAmbiguous reports whether a node may have executed the request, although the error is not retryable.
func (e *Error) isAmbiguous() bool {
	return e.Reason == ReasonInternal || e.Reason == ReasonDamaged || e.Code == codes.Unknown
}

// isAwaitingToken reports whether the call can be retried once the token source has returned a token. The node is not at fault.
func (e *Error) isAwaitingToken() bool {
	return e != nil && e.Reason == ReasonUnauthenticated && e.Code == codes.Unavailable
}

// isLocal reports whether the error came from the client or the transport rather than from a node.
func (e *Error) isLocal() bool {
	return e.Reason == "" || e.Reason == ReasonUnreachable || e.Reason == ReasonUntrusted || e.Reason == ReasonForeign
}

// unreachableError is returned when the retry timeout expires.
func unreachableError(names string, waited time.Duration, last *Error) *Error {
	if last.isAwaitingToken() {
		return last
	}
	return &Error{
		Reason:     ReasonUnreachable,
		Message:    fmt.Sprintf("request to %s failed after retrying for %.1f s (last error: %s)", names, waited.Seconds(), describeError(last)),
		Advice:     adviceFor(last),
		RetryAfter: retryAfter(last),
		Code:       codes.Unavailable,
	}
}

// contextError wraps the error of a context that has ended. It blames the nodes only if the deadline expired after a failed attempt.
func contextError(ctx context.Context, names string, last *Error) error {
	cause := ctx.Err()
	message := fmt.Sprintf("%v while waiting for %s", cause, names)
	switch {
	case !errors.Is(cause, context.DeadlineExceeded):
		return &contextStatusError{message, codes.Canceled, cause}
	case last == nil:
		return &contextStatusError{message, codes.DeadlineExceeded, cause}
	}
	message += fmt.Sprintf(" (last error: %s)", last.Error())
	reason := ReasonUnreachable
	if last.isAwaitingToken() {
		reason = last.Reason
	}
	return &Error{Reason: reason, Message: message, Advice: adviceFor(last), Code: codes.DeadlineExceeded, cause: cause}
}

// contextStatusError is a context's error that is also a gRPC status, as callers of generated clients expect.
type contextStatusError struct {
	message string
	code    codes.Code
	cause   error
}

func (e *contextStatusError) Error() string { return e.message }

func (e *contextStatusError) Unwrap() error { return e.cause }

// GRPCStatus returns the status code that gRPC itself uses for the context's error.
func (e *contextStatusError) GRPCStatus() *status.Status { return status.New(e.code, e.message) }

func describeError(last *Error) string {
	if last == nil {
		return "no response"
	}
	if last.isLocal() {
		return last.Message
	}
	return last.Error()
}

func adviceFor(last *Error) string {
	if last == nil || last.Advice == "" {
		return "Check that a node is running at that address and is ready."
	}
	return last.Advice
}

func retryAfter(last *Error) time.Duration {
	if last == nil {
		return 0
	}
	return last.RetryAfter
}
