// Connects to a cluster and performs gRPC calls with retries and failover.

package meridian

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// Size limit of a gRPC message: the largest batch plus its envelope.
	maxMessageBytes = 9 << 20
	// HTTP/2 flow-control window of a connection. The default of 64 KiB would throttle a WAN link.
	windowBytes = 8 << 20
	// Timeout of one attempt, and the default time for which a call is retried.
	attemptTimeout      = 30 * time.Second
	defaultRetryTimeout = 30 * time.Second
	connectTimeout      = 5 * time.Second
	// HTTP/2 pings are sent only during a call, and servers accept one every five minutes. Sent data must be acknowledged within
	// keepaliveTimeout.
	keepaliveInterval = 330 * time.Second
	keepaliveTimeout  = 10 * time.Second
)

// Client is a connection to a cluster. When a node is unreachable, the client fails over to another node, preferring the same region. It
// implements [grpc.ClientConnInterface], so every generated gRPC client works with it and returns server errors as [*Error]. A Client is
// safe for concurrent use.
type Client struct {
	nodes          *nodes
	key            *apiKey
	tlsCredentials *tlsCredentials
	unusedContext  string
	retryTimeout   time.Duration
	dialOptions    []grpc.DialOption
	isLazy         bool
	bootstrapPin   bootstrapPin
	zone           zoneLocator
	// Nil unless WithPropagator was used.
	propagator *headerPropagator

	// Cancelled by Close.
	ctx   context.Context
	close context.CancelFunc
	tasks sync.WaitGroup

	// Maps each address dialled in plaintext to whether it turned out to require TLS.
	requiresTLS sync.Map

	discoveryMu   sync.Mutex
	lastDiscovery time.Time

	tenantMu sync.Mutex
	tenant   string
}

var _ grpc.ClientConnInterface = (*Client)(nil)

// Option configures a [Client].
type Option func(*Client)

// WithRetry sets how long a call is retried while no node can serve it. The default is 30 s. An earlier context deadline takes
// precedence.
func WithRetry(duration time.Duration) Option { return func(c *Client) { c.retryTimeout = duration } }

// WithDialOptions adds gRPC dial options, such as a user agent, interceptors or a stats handler.
func WithDialOptions(options ...grpc.DialOption) Option {
	return func(c *Client) { c.dialOptions = append(c.dialOptions, options...) }
}

// Lazily makes [Connect] load the settings without contacting the cluster. The client connects on its first call.
func Lazily() Option { return func(c *Client) { c.isLazy = true } }

// WithLazyConnect is an alias of [Lazily].
func WithLazyConnect() Option { return Lazily() }

// Connect loads the settings, connects to a reachable node and authenticates, so it fails early on a wrong address, certificate or API
// key. It retries until the context ends or the [WithRetry] timeout expires.
func Connect(ctx context.Context, settings Settings, options ...Option) (*Client, error) {
	resolved, err := settings.resolve()
	if err != nil {
		return nil, err
	}
	client := &Client{nodes: newNodes(resolved.endpoints), unusedContext: resolved.unusedContext, retryTimeout: defaultRetryTimeout, tenant: resolved.tenant}
	client.zone.name = cmp.Or(settings.Zone, os.Getenv(zoneEnv))
	if client.key, err = newAPIKey(resolved.credentials); err != nil {
		return nil, err
	}
	if client.tlsCredentials, err = newTLSCredentials(resolved.credentials.credentialFiles); err != nil {
		return nil, err
	}
	for _, option := range options {
		option(client)
	}
	client.warnIfKeyUnencrypted()
	client.ctx, client.close = context.WithCancel(context.Background())
	if tokens := resolved.credentials.tokens; tokens != nil {
		// Close does not wait for this goroutine, because the application's source may ignore its context.
		go tokens.run(client.ctx)
	}
	if !client.isLazy {
		if err := client.authenticate(ctx); err != nil {
			_ = client.Close()
			return nil, err
		}
	}
	return client, nil
}

// Close closes all connections. Close the client's publishers first.
func (c *Client) Close() error {
	if c == nil {
		return nil
	}
	c.close()
	c.tasks.Wait()
	c.nodes.mu.Lock()
	defer c.nodes.mu.Unlock()
	for _, node := range c.nodes.all {
		if node.connection != nil {
			_ = node.connection.Close()
			node.connection = nil
		}
	}
	return nil
}

// Tenant returns the client's tenant: [Settings.Tenant] if set, otherwise the tenant in which the principal has grants.
func (c *Client) Tenant(ctx context.Context) (string, error) {
	c.tenantMu.Lock()
	defer c.tenantMu.Unlock()
	if c.tenant != "" {
		return c.tenant, nil
	}
	identity, err := meridianv1.NewAccessServiceClient(c).WhoAmI(ctx, &meridianv1.WhoAmIRequest{})
	if err != nil {
		return "", err
	}
	if identity.GetTenant() == "" {
		return "", ambiguousTenantError(identity)
	}
	c.tenant = identity.GetTenant()
	return c.tenant, nil
}

// Stream returns a reference to the named stream in the client's tenant, for use in gRPC requests.
func (c *Client) Stream(ctx context.Context, name string) (*meridianv1.StreamRef, error) {
	tenant, err := c.Tenant(ctx)
	if err != nil {
		return nil, err
	}
	return &meridianv1.StreamRef{Tenant: tenant, Stream: name}, nil
}

// authenticate verifies the credentials with WhoAmI and records the default tenant.
func (c *Client) authenticate(ctx context.Context) error {
	identity, err := meridianv1.NewAccessServiceClient(c).WhoAmI(ctx, &meridianv1.WhoAmIRequest{})
	switch {
	case err == nil && c.tenant == "":
		// The tenant is empty if the principal has several. That is an error only once a call needs the default tenant.
		c.tenant = identity.GetTenant()
	case ReasonOf(err) == ReasonForeign && errorOf(err, nil).Code == codes.Unimplemented:
		// The node predates multi-tenancy.
		if c.tenant == "" {
			c.tenant = "default"
		}
	default:
		return err
	}
	return nil
}

func ambiguousTenantError(identity *meridianv1.WhoAmIResponse) *Error {
	var names []string
	for _, grant := range identity.GetGrants() {
		if tenant, _, found := strings.Cut(grant.GetResource(), "/"); found && !slices.Contains(names, tenant) {
			names = append(names, tenant)
		}
	}
	slices.Sort(names)
	return &Error{
		Reason:  ReasonInvalidArgument,
		Message: fmt.Sprintf("principal %s has access to several tenants", identity.GetPrincipal()),
		Advice:  "Set Settings.Tenant to one of " + strings.Join(names, ", ") + ".",
		Code:    codes.InvalidArgument,
	}
}

// Invoke performs a unary RPC with retries and failover. Generated clients call it.
func (c *Client) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	if method == meridianv1.AccessService_CreateApiKey_FullMethodName {
		return c.createAPIKey(ctx, request, response, options)
	}
	_, err := c.send(ctx, method, request, response, options)
	return err
}

// send performs a unary call with retries and returns the number of attempts.
func (c *Client) send(ctx context.Context, method string, request, response any, options []grpc.CallOption) (int, error) {
	return c.retry(ctx, c.nodes.pick, func(target *node) *Error { return c.attempt(ctx, target, method, request, response, options) })
}

// retry repeats an attempt, on the nodes that pick returns, until it succeeds or fails permanently. It returns the number of tries.
func (c *Client) retry(ctx context.Context, pick func() *node, attempt func(*node) *Error) (int, error) {
	startedAt, wait := time.Now(), backoff{}
	var last *Error
	for tries := 1; ; tries++ {
		node := pick()
		sentKey := c.key.current()
		err := attempt(node)
		if err == nil {
			c.recordSuccess(node)
			return tries, nil
		}
		if ctx.Err() != nil {
			return tries, contextError(ctx, c.nodes.String(), last)
		}
		last = c.handleError(node, err, sentKey)
		if !last.isRetryable() {
			return tries, last
		}
		if trustErr := c.nodes.trustError(); trustErr != nil {
			return tries, trustErr
		}
		if time.Since(startedAt) >= c.retryTimeout {
			return tries, unreachableError(c.nodes.String(), time.Since(startedAt), last)
		}
		pause := last.RetryAfter
		if next := wait.next(); c.nodes.needsPause(node) || !last.isLocal() {
			pause = max(pause, next)
		}
		if !sleep(ctx, min(pause, max(c.retryTimeout-time.Since(startedAt), 0))) {
			return tries, contextError(ctx, c.nodes.String(), last)
		}
	}
}

func (c *Client) attempt(ctx context.Context, target *node, method string, request, response any, options []grpc.CallOption) *Error {
	connection, release, err := c.connection(target)
	if err != nil {
		return errorOf(err, nil)
	}
	defer release()
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	ctx, cancel := context.WithTimeoutCause(ctx, attemptTimeout, errUnresponsive)
	defer cancel()
	startedAt := time.Now()
	watchdog := c.startWatchdog(ctx, connection, func() time.Time { return startedAt }, abort)
	defer watchdog.Stop()
	if address := c.nodes.fallbackSource(target); address != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, fallbackHeader, address)
	}
	var trailer metadata.MD
	options = append(slices.Clip(options), grpc.Trailer(&trailer))
	if err := connection.Invoke(ctx, method, request, response, options...); err != nil {
		if context.Cause(ctx) == errUnresponsive {
			return errUnresponsive
		}
		return errorOf(err, trailer)
	}
	return nil
}

// NewStream opens a streaming RPC on a reachable node. If the stream breaks later, the caller must reopen it.
func (c *Client) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	startedAt, wait := time.Now(), backoff{}
	for {
		node := c.nodes.pick()
		sentKey := c.key.current()
		connection, release, err := c.connection(node)
		if err == nil {
			var stream grpc.ClientStream
			options := append(slices.Clip(options), grpc.OnFinish(func(error) { release() }))
			if stream, err = connection.NewStream(ctx, desc, method, options...); err == nil {
				return &trackedStream{ClientStream: stream, caller: ctx, client: c, node: node, sentKey: sentKey}, nil
			}
			release()
		}
		if ctx.Err() != nil {
			return nil, contextError(ctx, c.nodes.String(), nil)
		}
		last := c.handleError(node, errorOf(err, nil), sentKey)
		if trustErr := c.nodes.trustError(); trustErr != nil {
			return nil, trustErr
		}
		if !last.isRetryable() {
			return nil, last
		}
		if time.Since(startedAt) >= c.retryTimeout {
			return nil, unreachableError(c.nodes.String(), time.Since(startedAt), last)
		}
		if next := wait.next(); (c.nodes.needsPause(node) || last.isAwaitingToken()) && !sleep(ctx, next) {
			return nil, contextError(ctx, c.nodes.String(), last)
		}
	}
}

// trackedStream converts a stream's errors to *Error and updates the client's record of the node's health.
type trackedStream struct {
	grpc.ClientStream
	// The caller's context. The stream's own context cannot show who ended the stream, because it is cancelled either way.
	caller  context.Context
	client  *Client
	node    *node
	sentKey string
}

func (s *trackedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil {
		s.client.recordSuccess(s.node)
		return nil
	}
	return s.wrapError(err)
}

func (s *trackedStream) Header() (metadata.MD, error) {
	header, err := s.ClientStream.Header()
	return header, s.wrapError(err)
}

func (s *trackedStream) wrapError(err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	if s.caller.Err() != nil {
		return contextError(s.caller, s.node.endpoint.String(), nil)
	}
	return s.client.handleError(s.node, errorOf(err, s.Trailer()), s.sentKey)
}

// handleError records a failed call against the node and returns the error with more specific advice, if there is any.
func (c *Client) handleError(node *node, err *Error, sentKey string) *Error {
	if err == errClosed {
		return err
	}
	if wantsTLS, _ := c.requiresTLS.Load(node.address); wantsTLS == true && err.isLocal() {
		err = errTLSRequired
	}
	if err.Reason == ReasonUnauthenticated {
		if err.isAwaitingToken() {
			return err
		}
		if c.key.onRejected(sentKey, err) {
			// Return a retryable error, so that the new credential is tried.
			if c.key.tokens == nil {
				return &Error{Reason: ReasonUnreachable, Message: "the API key was rotated", Code: codes.Unavailable}
			}
			retryable := *err
			retryable.Code = codes.Unavailable
			return &retryable
		}
		if c.unusedContext != "" {
			annotated := *err
			annotated.Advice += fmt.Sprintf(" The credentials of context %s were not used because the cluster address did not come from that context. To use them, set Settings.Context.", c.unusedContext)
			return &annotated
		}
		return err
	}
	if err.isRetryable() {
		c.nodes.recordFailure(node, err)
	}
	return err
}

func (c *Client) recordSuccess(node *node) {
	if c.key != nil && c.key.tokens != nil {
		c.key.tokens.onSuccess()
	}
	if c.nodes.recordSuccess(node) {
		c.startDiscovery(node)
	}
}

// connection returns a connection for one call, normally the node's shared one. The caller must call release when the call ends.
func (c *Client) connection(node *node) (connection *grpc.ClientConn, release func(), err error) {
	c.nodes.mu.Lock()
	defer c.nodes.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, nil, errClosed
	}
	if node.connection == nil {
		if node.connection, err = c.newConnection(node.endpoint, windowBytes); err != nil {
			return nil, nil, err
		}
	}
	isInterrupted := !node.interruptedAt.IsZero() && node.failures == 0
	if !isInterrupted || node.connection.GetState() != connectivity.TransientFailure {
		return node.connection, func() {}, nil
	}
	// Until gRPC has reconnected, it fails each call with the old error, so one interruption would look like a lasting failure. The
	// shared connection is not replaced, because calls from before a GOAWAY may still run on it.
	if connection, err = c.newConnection(node.endpoint, windowBytes); err != nil {
		return nil, nil, err
	}
	inUse, release := context.WithCancel(c.ctx)
	context.AfterFunc(inUse, func() { _ = connection.Close() })
	return connection, release, nil
}

// newConnection creates a gRPC connection, which connects on its first call and reconnects after failures.
func (c *Client) newConnection(to endpoint, windowBytes int32) (*grpc.ClientConn, error) {
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(plaintextCredentials{insecure.NewCredentials(), func(isTLS bool) { c.requiresTLS.Store(to.address, isTLS) }}),
		grpc.WithDisableServiceConfig(),
		grpc.WithChainUnaryInterceptor(c.bootstrapPin.interceptCall),
		grpc.WithChainStreamInterceptor(c.bootstrapPin.interceptStream),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)),
		// A stream's list of clients shows this name. Header values must be ASCII.
		grpc.WithUserAgent(url.PathEscape(filepath.Base(os.Args[0]))),
		grpc.WithInitialWindowSize(windowBytes),
		grpc.WithInitialConnWindowSize(windowBytes),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveInterval, Timeout: keepaliveTimeout}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           grpcbackoff.Config{BaseDelay: minRetryBackoff, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: connectTimeout,
		}),
	}
	if to.isTLS {
		options = append(options, grpc.WithTransportCredentials(c.tlsCredentials))
	}
	if c.key != nil {
		options = append(options, grpc.WithPerRPCCredentials(c.key))
	}
	connection, err := grpc.NewClient(to.address, append(options, c.dialOptions...)...)
	if err != nil {
		return nil, settingsError("%s: %v", to, err)
	}
	return connection, nil
}

// warnIfKeyUnencrypted logs a warning if the API key would be sent in plaintext to a host other than loopback.
func (c *Client) warnIfKeyUnencrypted() {
	if c.key == nil || os.Getenv("MERIDIAN_ALLOW_PLAIN_KEY") != "" {
		return
	}
	for _, node := range c.nodes.all {
		host, _, _ := net.SplitHostPort(node.address)
		if address := net.ParseIP(host); !node.isTLS && host != "localhost" && (address == nil || !address.IsLoopback()) {
			slog.Warn("the API key or access token is sent unencrypted and can be intercepted; use https://, or set MERIDIAN_ALLOW_PLAIN_KEY=1 on a trusted network",
				"endpoint", node.endpoint.String())
			return
		}
	}
}

var (
	errUnresponsive = &Error{Reason: ReasonUnreachable, Message: "the node is connected but not responding", Code: codes.Unavailable,
		Advice: "Check that a node is running at that address and is ready."}
	errClosed = &Error{Reason: ReasonUnreachable, Message: "the client was closed", Code: codes.Canceled}
)

// sleep waits for the duration. It returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	if duration <= 0 {
		return ctx.Err() == nil
	}
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}
