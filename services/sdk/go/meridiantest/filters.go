// Evaluates filters with functions that the test defines.

package meridiantest

import (
	"context"

	"google.golang.org/grpc/codes"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// DefineFilter sets the function that stands in for a filter expression, because the cluster does not interpret CEL. An error means that
// the filter cannot be evaluated on the event. The function must not use the cluster.
func (c *Cluster) DefineFilter(expression string, matches func(meridian.ConsumedEvent) (bool, error)) {
	c.node.mu.Lock()
	defer c.node.mu.Unlock()
	c.node.filters[expression] = matches
}

// filter matches all events if it is nil.
type filter func(meridian.ConsumedEvent) (bool, error)

func (f filter) matches(s *stream, stored *event) (bool, error) {
	if f == nil {
		return true, nil
	}
	return f(s.consumed(stored))
}

func (n *node) checkFilter(expression string) error {
	if expression != "" && n.filters[expression] == nil {
		return rejection(meridian.ReasonInvalidArgument, codes.InvalidArgument, "unknown filter %q: call Cluster.DefineFilter first", expression)
	}
	return nil
}

func (n *node) CheckFilter(_ context.Context, request *meridianv1.CheckFilterRequest) (*meridianv1.CheckFilterResponse, error) {
	return &meridianv1.CheckFilterResponse{}, n.checkFilter(request.GetFilter())
}
