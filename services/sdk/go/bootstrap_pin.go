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

// bootstrapIDKey is the metadata key under which a node sends its cluster's UUID and bootstrap time, as UUID/MILLISECONDS.
const bootstrapIDKey = "meridian-founding"

// bootstrapPin ties a client to the bootstrap of its cluster that responded first. Two bootstraps share a UUID only after a split brain,
// and events that one acknowledges are missing in the other.
type bootstrapPin struct {
	mu sync.Mutex
	id string
}

// attach adds the bootstrap ID to a request, so that a node of another bootstrap rejects it.
func (f *bootstrapPin) attach(ctx context.Context) context.Context {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.id == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, bootstrapIDKey, f.id)
}

// accept adopts a response's bootstrap ID, or rejects a conflicting one. A conflict arises if the request was sent before any ID was known.
func (f *bootstrapPin) accept(header metadata.MD) error {
	values := header.Get(bootstrapIDKey)
	if len(values) == 0 {
		return nil
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if cluster, _, _ := strings.Cut(values[0], "/"); values[0] != f.id && strings.HasPrefix(f.id, cluster+"/") {
		return status.Error(codes.Unavailable, "split brain: this node and the node contacted earlier belong to two clusters that were bootstrapped separately with the same UUID")
	}
	f.id = values[0]
	return nil
}

func (f *bootstrapPin) interceptCall(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var header metadata.MD
	err := invoke(f.attach(ctx), method, request, response, connection, append([]grpc.CallOption{grpc.Header(&header)}, options...)...)
	if rejected := f.accept(header); rejected != nil {
		return rejected
	}
	return err
}

func (f *bootstrapPin) interceptStream(ctx context.Context, desc *grpc.StreamDesc, connection *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	return open(f.attach(ctx), desc, connection, method, options...)
}
