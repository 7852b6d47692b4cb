// Tests that consumers read from a node in the client's zone.

package meridiantest_test

import (
	"context"
	"fmt"
	"iter"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestConsumerReadsInItsZoneWhileTheNodeIsReachable(t *testing.T) {
	t.Setenv("MERIDIAN_ZONE", "b")
	// The in-memory dialler serves every address.
	const zoneAddress = "127.0.0.1:7402"
	run(t, 1, func(f fixture) {
		var isMisrouted atomic.Bool
		var subscribed *grpc.ClientConn
		isInZone := func(connection *grpc.ClientConn) bool { return strings.HasSuffix(connection.Target(), zoneAddress) }
		addZone := func(ctx context.Context, method string, request, response any, connection *grpc.ClientConn, next grpc.UnaryInvoker, options ...grpc.CallOption) error {
			err := next(ctx, method, request, response, connection, options...)
			if topology, ok := response.(*meridianv1.GetTopologyResponse); ok {
				topology.Nodes = []*meridianv1.Node{{Id: 2, Region: topology.GetRegion(), Endpoint: zoneAddress, Zone: "b"}}
				if isInZone(connection) && !isMisrouted.Load() {
					topology.Node = 2
				}
			}
			return err
		}
		record := func(ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string, next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
			subscribed = connection
			return next(ctx, description, connection, method, options...)
		}
		client := f.Client(meridian.WithDialOptions(grpc.WithChainUnaryInterceptor(addZone), grpc.WithChainStreamInterceptor(record)))
		next, stop := iter.Pull2(must(client.NewConsumer("orders", meridian.ConsumerOptions{})).Events(f.t.Context()))
		defer stop()
		expectReads := func(phase string, wantsZone bool) {
			for number := range 2 {
				value := fmt.Sprint(phase, number)
				f.publish(value)
				event, err, _ := next()
				f.check(err)
				f.expect([]string{string(event.Value)}, value)
				synctest.Wait()
			}
			if isInZone(subscribed) != wantsZone {
				f.t.Errorf("%s: subscribed to %s", phase, subscribed.Target())
			}
		}
		expectReads("start", true)
		f.check(subscribed.Close())
		expectReads("failed", false)
		isMisrouted.Store(true)
		time.Sleep(10 * time.Second)
		expectReads("misrouted", false)
		isMisrouted.Store(false)
		time.Sleep(10 * time.Second)
		expectReads("recovered", true)
	})
}
