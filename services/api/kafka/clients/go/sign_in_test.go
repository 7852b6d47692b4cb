package clients

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// encrypted trusts the world's nodes, and shows them these certificates.
func encrypted(t *testing.T, own ...tls.Certificate) kgo.Opt {
	t.Helper()
	ca, err := os.ReadFile(os.Getenv("MERIDIAN_TLS_CA"))
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	return kgo.DialTLSConfig(&tls.Config{RootCAs: pool, Certificates: own})
}

// publisher makes a service account that may publish to a topic.
func publisher(t *testing.T, name, topic string) {
	t.Helper()
	meridian(t, "service-account", "create", "service:"+name)
	meridian(t, "grant", "create", "service:"+name, "publisher", "default/"+topic)
}

// newKey makes an API key.
func newKey(t *testing.T, principal string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "key")
	meridian(t, "api-key", "create", principal, "--file", file)
	key, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(key))
}

// With SCRAM the user is an account, and the password any of its keys.
func TestSecureScram(t *testing.T) {
	ctx := limited(t)
	by := func(mechanism sasl.Mechanism) *kgo.Client { return connect(t, "us", encrypted(t), kgo.SASL(mechanism)) }
	topic := create(ctx, t, by(scram.Auth{User: "user:owner", Pass: os.Getenv("MERIDIAN_API_KEY")}.AsSha512Mechanism()))
	publisher(t, "till", topic)
	one, other := newKey(t, "service:till"), newKey(t, "service:till")
	for _, auth := range []scram.Auth{{User: "till", Pass: one}, {User: "service:till", Pass: other}} {
		for _, mechanism := range []sasl.Mechanism{auth.AsSha256Mechanism(), auth.AsSha512Mechanism()} {
			client := by(mechanism)
			produce(ctx, t, client, numbered(topic, 0, 1)...)
			_, err := kadm.NewClient(client).DeleteTopic(ctx, topic)
			refused(t, err, kerr.TopicAuthorizationFailed)
		}
	}

	// Whether the account is there or not, a stranger hears the same.
	said := func(user, password string) string {
		err := by(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()).Ping(ctx)
		if !errors.Is(err, kerr.SaslAuthenticationFailed) {
			t.Fatalf("%s: %v", user, err)
		}
		return strings.ReplaceAll(err.Error(), "service:"+user, "NAME")
	}
	there, not := said("till", os.Getenv("MERIDIAN_API_KEY")), said("nobody", one)
	if there != not || !strings.Contains(there, "meridian api-key create NAME") {
		t.Errorf("%s\n%s", there, not)
	}
}

// A key that is revoked ends its connections. Their clients come again, and hear why.
func TestSecureRevoked(t *testing.T) {
	ctx := limited(t)
	topic := create(ctx, t, connect(t, "us", secured(t, os.Getenv("MERIDIAN_API_KEY"))...))
	publisher(t, "gone", topic)
	key := newKey(t, "service:gone")
	var clients []*kgo.Client
	for _, mechanism := range []sasl.Mechanism{plain.Auth{User: "gone", Pass: key}.AsMechanism(), scram.Auth{User: "gone", Pass: key}.AsSha256Mechanism()} {
		client := connect(t, "us", encrypted(t), kgo.SASL(mechanism), kgo.RequestRetries(2))
		untilThere(ctx, t, client, topic)
		clients = append(clients, client)
	}
	meridian(t, "api-key", "revoke", strings.Split(key, "_")[1])
	for _, client := range clients {
		until(ctx, t, "it is told", func() bool {
			_, err := kadm.NewClient(client).ListTopics(ctx)
			return errors.Is(err, kerr.SaslAuthenticationFailed)
		})
	}
}

// A client that shows its certificate needs no key, and may what its account may.
func TestSecureCertificate(t *testing.T) {
	ctx := limited(t)
	topic := create(ctx, t, connect(t, "us", secured(t, os.Getenv("MERIDIAN_API_KEY"))...))
	publisher(t, "scale", topic)
	folder := filepath.Dir(os.Getenv("MERIDIAN_TLS_CA"))
	meridian(t, "pki", "issue", "service", "scale", "--dir", folder)
	own, err := tls.LoadX509KeyPair(filepath.Join(folder, "service-scale.crt"), filepath.Join(folder, "service-scale.key"))
	if err != nil {
		t.Fatal(err)
	}
	client := connect(t, "us", encrypted(t, own))
	produce(ctx, t, client, numbered(topic, 0, 10)...)
	_, err = kadm.NewClient(client).DeleteTopic(ctx, topic)
	refused(t, err, kerr.TopicAuthorizationFailed)
	if connect(t, "us", encrypted(t)).Ping(ctx) == nil {
		t.Error("who shows nothing is let in")
	}
}
