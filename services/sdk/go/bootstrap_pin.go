package meridian

import (
	"context"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// foundingKey is the metadata in which a node names its cluster and the time of its founding, as UUID/MILLISECONDS.
const foundingKey = "meridian-founding"

// founding keeps a client with the founding of its cluster that answered first. Two foundings share a UUID only after a split brain,
// and events that one acknowledges are missing in the other.
type founding struct {
	mu    sync.Mutex
	known string
}

// attach names the founding in a request, so that a node of another one refuses it.
func (f *founding) attach(ctx context.Context) context.Context {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.known == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, foundingKey, f.known)
}

// accept adopts the founding of a response, or rejects it: its request was sent before any founding was known.
func (f *founding) accept(header metadata.MD) error {
	values := header.Get(foundingKey)
	if len(values) == 0 {
		return nil
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if cluster, _, _ := strings.Cut(values[0], "/"); values[0] != f.known && strings.HasPrefix(f.known, cluster+"/") {
		return status.Error(codes.Unavailable, "split brain: the node belongs to a separately bootstrapped instance of the cluster")
	}
	f.known = values[0]
	return nil
}

func (f *founding) interceptCall(ctx context.Context, method string, request, answer any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var header metadata.MD
	err := invoke(f.attach(ctx), method, request, answer, connection, append([]grpc.CallOption{grpc.Header(&header)}, options...)...)
	if rejected := f.accept(header); rejected != nil {
		return rejected
	}
	return err
}

func (f *founding) interceptStream(ctx context.Context, about *grpc.StreamDesc, connection *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	return open(f.attach(ctx), about, connection, method, options...)
}
