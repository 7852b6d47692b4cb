// Retries CreateApiKey safely, by revoking the keys whose responses were lost.

package meridian

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// Time limit for finding and revoking keys whose secret was lost.
	revokeTimeout = 20 * time.Second
	// Assumed maximum difference between the nodes' clocks and the client's.
	maxClockSkew = time.Minute
)

// createAPIKey leaves exactly one key, even if the call is retried. Unlike other calls, CreateApiKey is not idempotent: each attempt
// creates a key, and a lost response loses its secret. Such keys are found in the audit stream and revoked.
func (c *Client) createAPIKey(ctx context.Context, request, response any, options []grpc.CallOption) error {
	const method = meridianv1.AccessService_CreateApiKey_FullMethodName
	outgoing, _ := metadata.FromOutgoingContext(ctx)
	outgoing = outgoing.Copy()
	// Append a random suffix, because the caller may use its request ID for other calls too.
	name := strings.Join(append(outgoing.Get(requestIDKey), rand.Text()), "/")
	outgoing.Set(requestIDKey, name)
	startedAt := time.Now()

	tries, err := c.send(metadata.NewOutgoingContext(ctx, outgoing), method, request, response, options)
	if err == nil && tries > 1 {
		created, _ := response.(*meridianv1.CreateApiKeyResponse)
		c.revokeLost(ctx, name, created.GetKey().GetId(), startedAt)
	}
	var failed *Error
	if errors.As(err, &failed) && c.ctx.Err() == nil && (failed.isLocal() || failed.isRetryable() || failed.Reason == ReasonCatalogUnavailable) {
		// Clean up in the background, because the caller has already waited for the retries.
		c.tasks.Go(func() { c.revokeLost(c.ctx, name, "", startedAt) })
		annotated := *failed
		annotated.Advice += " The API key may have been created even though you did not receive its secret. If `meridian api-key list` shows a key that was never used, revoke it."
		return &annotated
	}
	return err
}

// revokeLost revokes all keys created under this request ID, except keepID.
func (c *Client) revokeLost(ctx context.Context, name, keepID string, since time.Time) {
	ctx, cancel := context.WithTimeout(ctx, revokeTimeout)
	defer cancel()
	created, err := c.keysCreatedBy(ctx, name, since.Add(-maxClockSkew))
	for _, id := range created {
		if id != keepID && err == nil {
			_, err = meridianv1.NewAccessServiceClient(c).RevokeApiKey(ctx, &meridianv1.RevokeApiKeyRequest{Id: id})
		}
	}
	if err != nil {
		slog.Warn("an API key may have been created, but its secret was not received; look for a key that was never used in `meridian api-key list`", "error", err)
	}
}

func (c *Client) keysCreatedBy(ctx context.Context, name string, since time.Time) ([]string, error) {
	audit, err := c.NewConsumer("audit", ConsumerOptions{From: FromTime(since), UntilCaughtUp: true})
	if err != nil {
		return nil, err
	}
	audit.stream = &meridianv1.StreamRef{Tenant: "system", Stream: "audit"}
	var created []string
	for event, err := range audit.Events(ctx) {
		if err != nil {
			return nil, err
		}
		var record struct {
			RequestID string `json:"request_id"`
			Details   struct {
				NewAPIKey string `json:"new_api_key"`
			} `json:"details"`
		}
		if json.Unmarshal(event.Value, &record) == nil && record.RequestID == name && record.Details.NewAPIKey != "" {
			created = append(created, record.Details.NewAPIKey)
		}
	}
	return created, nil
}
