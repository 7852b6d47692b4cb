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

// Where nodes ask who calls, the password is an API key, and ACLs say what its owner may do.
func TestSecure(t *testing.T) {
	ctx := limited(t)
	owner := connect(t, "us", secured(t, os.Getenv("MERIDIAN_API_KEY"))...)
	topic := create(ctx, t, owner)
	produce(ctx, t, owner, numbered(topic, 0, 10)...)
	refused(t, connect(t, "us", secured(t, "mk_wrong")...).Ping(ctx), kerr.SaslAuthenticationFailed)

	file := filepath.Join(t.TempDir(), "ada.key")
	meridian(t, "api-key", "create", "user:ada@example.com", "--file", file)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	hers := secured(t, strings.TrimSpace(string(key)))
	ada := connect(t, "us", append(hers, kgo.DisableIdempotentWrite())...)
	isSeen := func() bool {
		topics, err := kadm.NewClient(ada).ListTopics(ctx, topic)
		if err == nil {
			err = topics[topic].Err
		}
		if err != nil {
			refused(t, err, kerr.TopicAuthorizationFailed)
		}
		return err == nil
	}
	if isSeen() {
		t.Error("she sees what nobody has granted")
	}

	admin := kadm.NewClient(owner)
	acls := func() *kadm.ACLBuilder {
		return kadm.NewACLs().Topics(topic).Groups("billing").Allow("User:ada@example.com").AllowHosts("*").
			Operations(kadm.OpRead, kadm.OpDescribe).ResourcePatternType(kadm.ACLPatternLiteral)
	}
	made, err := admin.CreateACLs(ctx, acls())
	if err != nil {
		t.Fatal(err)
	}
	for _, acl := range made {
		if acl.Err != nil {
			t.Errorf("%v on %s: %v, %s", acl.Operation, acl.Name, acl.Err, acl.ErrMessage)
		}
	}
	until(ctx, t, "she sees the topic", isSeen)
	handled := make(chan *kgo.Record, 100)
	member := join(t, "us", "billing", []string{topic}, handled, hers...)
	gather(ctx, t, handled, 10)
	member.leave(t)
	other := connect(t, "us", append(hers, kgo.ConsumerGroup("other"), kgo.ConsumeTopics(topic))...)
	refused(t, other.PollFetches(ctx).Err(), kerr.GroupAuthorizationFailed)
	_, err = ada.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: []byte("1")}).First()
	refused(t, err, kerr.TopicAuthorizationFailed)

	gone, err := admin.DeleteACLs(ctx, acls())
	if err != nil {
		t.Fatal(err)
	}
	for _, filter := range gone {
		err = errors.Join(err, filter.Err)
	}
	if err != nil {
		t.Error(err)
	}
	until(ctx, t, "she sees it no more", func() bool { return !isSeen() })
}
