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
	// How long it is tried to find lost keys.
	findWithin = 20 * time.Second
	// How far nodes' clocks may be apart from this one's.
	clocksApart = time.Minute
)

// createAPIKey makes one key, however often it is tried. All other calls may be sent again without harm, but this one makes a key each time
// that it arrives, and the secret of one whose answer was lost nobody has. The audit stream tells which these are.
func (c *Client) createAPIKey(ctx context.Context, request, answer any, options []grpc.CallOption) error {
	const method = meridianv1.AccessService_CreateApiKey_FullMethodName
	told, _ := metadata.FromOutgoingContext(ctx)
	told = told.Copy()
	// A caller's own name for it may be that of other calls too.
	name := strings.Join(append(told.Get(requestIDKey), rand.Text()), "/")
	told.Set(requestIDKey, name)
	begun := time.Now()

	tries, err := c.send(metadata.NewOutgoingContext(ctx, told), method, request, answer, options)
	if err == nil && tries > 1 {
		made, _ := answer.(*meridianv1.CreateApiKeyResponse)
		c.revokeLost(ctx, name, made.GetKey().GetId(), begun)
	}
	var failed *Error
	if errors.As(err, &failed) && c.ctx.Err() == nil && (failed.isOwn() || failed.isPassing() || failed.Reason == ReasonCatalogUnavailable) {
		// The caller has waited long enough.
		c.tasks.Go(func() { c.revokeLost(c.ctx, name, "", begun) })
		more := *failed
		more.Advice += " The API key may have been created without its secret being returned. If `meridian api-key list` shows a key that was never used, revoke it."
		return &more
	}
	return err
}

// revokeLost revokes all keys that calls of this name made, but one.
func (c *Client) revokeLost(ctx context.Context, name, kept string, since time.Time) {
	ctx, cancel := context.WithTimeout(ctx, findWithin)
	defer cancel()
	made, err := c.keysMadeBy(ctx, name, since.Add(-clocksApart))
	for _, id := range made {
		if id != kept && err == nil {
			_, err = meridianv1.NewAccessServiceClient(c).RevokeApiKey(ctx, &meridianv1.RevokeApiKeyRequest{Id: id})
		}
	}
	if err != nil {
		slog.Warn("an API key whose secret was lost may still exist; `meridian api-key list` shows it as never used", "error", err)
	}
}

func (c *Client) keysMadeBy(ctx context.Context, name string, since time.Time) ([]string, error) {
	audit, err := c.NewConsumer("audit", ConsumerOptions{From: FromTime(since), UntilCaughtUp: true})
	if err != nil {
		return nil, err
	}
	audit.stream = &meridianv1.StreamRef{Tenant: "system", Stream: "audit"}
	var made []string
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
			made = append(made, record.Details.NewAPIKey)
		}
	}
	return made, nil
}
