// Tests of authentication with SCRAM and client certificates, and of key revocation.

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

// withTLS returns an option that trusts the test cluster's CA and presents the given client certificates.
func withTLS(t *testing.T, certificates ...tls.Certificate) kgo.Opt {
	t.Helper()
	ca, err := os.ReadFile(os.Getenv("MERIDIAN_TLS_CA"))
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	return kgo.DialTLSConfig(&tls.Config{RootCAs: pool, Certificates: certificates})
}

// createPublisher creates a service account that may publish to a topic.
func createPublisher(t *testing.T, name, topic string) {
	t.Helper()
	meridian(t, "service-account", "create", "service:"+name)
	meridian(t, "grant", "create", "service:"+name, "publisher", "default/"+topic)
}

// newKey creates an API key, and returns its secret.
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

// With SCRAM, the user name is an account, and the password is any of its API keys.
func TestSecureScram(t *testing.T) {
	ctx := testContext(t)
	connectWith := func(mechanism sasl.Mechanism) *kgo.Client { return connect(t, "us", withTLS(t), kgo.SASL(mechanism)) }
	topic := createTopic(ctx, t, connectWith(scram.Auth{User: "user:owner", Pass: os.Getenv("MERIDIAN_API_KEY")}.AsSha512Mechanism()))
	createPublisher(t, "till", topic)
	one, other := newKey(t, "service:till"), newKey(t, "service:till")
	for _, auth := range []scram.Auth{{User: "till", Pass: one}, {User: "service:till", Pass: other}} {
		for _, mechanism := range []sasl.Mechanism{auth.AsSha256Mechanism(), auth.AsSha512Mechanism()} {
			client := connectWith(mechanism)
			produce(ctx, t, client, numberedRecords(topic, 0, 1)...)
			_, err := kadm.NewClient(client).DeleteTopic(ctx, topic)
			expectError(t, err, kerr.TopicAuthorizationFailed)
		}
	}

	// The error must not reveal whether the account exists.
	loginError := func(user, password string) string {
		err := connectWith(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()).Ping(ctx)
		if !errors.Is(err, kerr.SaslAuthenticationFailed) {
			t.Fatalf("%s: %v", user, err)
		}
		return strings.ReplaceAll(err.Error(), "service:"+user, "NAME")
	}
	existingErr, unknownErr := loginError("till", os.Getenv("MERIDIAN_API_KEY")), loginError("nobody", one)
	if existingErr != unknownErr || !strings.Contains(existingErr, "meridian api-key create NAME") {
		t.Errorf("%s\n%s", existingErr, unknownErr)
	}
}

// Revoking a key closes its connections, and clients get an authentication error when they reconnect.
func TestSecureRevoked(t *testing.T) {
	ctx := testContext(t)
	topic := createTopic(ctx, t, connect(t, "us", withAPIKey(t, os.Getenv("MERIDIAN_API_KEY"))...))
	createPublisher(t, "gone", topic)
	key := newKey(t, "service:gone")
	var clients []*kgo.Client
	for _, mechanism := range []sasl.Mechanism{plain.Auth{User: "gone", Pass: key}.AsMechanism(), scram.Auth{User: "gone", Pass: key}.AsSha256Mechanism()} {
		client := connect(t, "us", withTLS(t), kgo.SASL(mechanism), kgo.RequestRetries(2))
		awaitTopic(ctx, t, client, topic)
		clients = append(clients, client)
	}
	meridian(t, "api-key", "revoke", strings.Split(key, "_")[1])
	for _, client := range clients {
		waitUntil(ctx, t, "it is told", func() bool {
			_, err := kadm.NewClient(client).ListTopics(ctx)
			return errors.Is(err, kerr.SaslAuthenticationFailed)
		})
	}
}

// A client with a certificate needs no API key, and has its account's permissions.
func TestSecureCertificate(t *testing.T) {
	ctx := testContext(t)
	topic := createTopic(ctx, t, connect(t, "us", withAPIKey(t, os.Getenv("MERIDIAN_API_KEY"))...))
	createPublisher(t, "scale", topic)
	dir := filepath.Dir(os.Getenv("MERIDIAN_TLS_CA"))
	meridian(t, "pki", "issue", "service", "scale", "--dir", dir)
	certificates, err := tls.LoadX509KeyPair(filepath.Join(dir, "service-scale.crt"), filepath.Join(dir, "service-scale.key"))
	if err != nil {
		t.Fatal(err)
	}
	client := connect(t, "us", withTLS(t, certificates))
	produce(ctx, t, client, numberedRecords(topic, 0, 10)...)
	_, err = kadm.NewClient(client).DeleteTopic(ctx, topic)
	expectError(t, err, kerr.TopicAuthorizationFailed)
	if connect(t, "us", withTLS(t)).Ping(ctx) == nil {
		t.Error("who shows nothing is let in")
	}
}
