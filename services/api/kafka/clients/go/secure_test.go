package clients

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// With authentication enabled, the SASL password is an API key, and ACLs set its principal's permissions.
func TestSecure(t *testing.T) {
	ctx := testContext(t)
	owner := connect(t, "us", withAPIKey(t, os.Getenv("MERIDIAN_API_KEY"))...)
	topic := createTopic(ctx, t, owner)
	produce(ctx, t, owner, numberedRecords(topic, 0, 10)...)
	expectError(t, connect(t, "us", withAPIKey(t, "mk_wrong")...).Ping(ctx), kerr.SaslAuthenticationFailed)

	file := filepath.Join(t.TempDir(), "ada.key")
	meridian(t, "api-key", "create", "user:ada@example.com", "--file", file)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	adaAuth := withAPIKey(t, strings.TrimSpace(string(key)))
	ada := connect(t, "us", append(adaAuth, kgo.DisableIdempotentWrite())...)
	isVisible := func() bool {
		topics, err := kadm.NewClient(ada).ListTopics(ctx, topic)
		if err == nil {
			err = topics[topic].Err
		}
		if err != nil {
			expectError(t, err, kerr.TopicAuthorizationFailed)
		}
		return err == nil
	}
	if isVisible() {
		t.Error("she sees what nobody has granted")
	}

	admin := kadm.NewClient(owner)
	acls := func() *kadm.ACLBuilder {
		return kadm.NewACLs().Topics(topic).Groups("billing").Allow("User:ada@example.com").AllowHosts("*").
			Operations(kadm.OpRead, kadm.OpDescribe).ResourcePatternType(kadm.ACLPatternLiteral)
	}
	created, err := admin.CreateACLs(ctx, acls())
	if err != nil {
		t.Fatal(err)
	}
	for _, acl := range created {
		if acl.Err != nil {
			t.Errorf("%v on %s: %v, %s", acl.Operation, acl.Name, acl.Err, acl.ErrMessage)
		}
	}
	waitUntil(ctx, t, "she sees the topic", isVisible)
	handled := make(chan *kgo.Record, 100)
	member := join(t, "us", "billing", []string{topic}, handled, adaAuth...)
	collectHandled(ctx, t, handled, 10)
	member.leave(t)
	other := connect(t, "us", append(adaAuth, kgo.ConsumerGroup("other"), kgo.ConsumeTopics(topic))...)
	expectError(t, other.PollFetches(ctx).Err(), kerr.GroupAuthorizationFailed)
	_, err = ada.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: []byte("1")}).First()
	expectError(t, err, kerr.TopicAuthorizationFailed)

	deleted, err := admin.DeleteACLs(ctx, acls())
	if err != nil {
		t.Fatal(err)
	}
	for _, filter := range deleted {
		err = errors.Join(err, filter.Err)
	}
	if err != nil {
		t.Error(err)
	}
	waitUntil(ctx, t, "she sees it no more", func() bool { return !isVisible() })
}
